"""Covers the examples in docstrings: all of them run, and every main public name has one."""

from __future__ import annotations

import asyncio
import dataclasses
import enum
import hashlib
from pathlib import Path
from typing import Any, Final

import numpy as np
import pytest
from fleetfed_testing.docstrings import IN_TORCH_SUITE, PUBLIC, examples, run_example
from fleetfed_testing.functions import SECRET
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.simulated_digits import X, Y
from fleetfed_testing.sources import ROOT, sources

from fleetfed import ModelCard, partition
from fleetfed.device import Dataset
from fleetfed.device.serving.directory import ReleaseDirectory
from fleetfed.device.serving.release import describe
from fleetfed.device.storage.records import HeldModel
from fleetfed.device.training.calibrate import calibrate_detector
from fleetfed.device.training.faas_messages import SECRET_HEADER, Action, Call, Reply
from fleetfed.models import zoo
from fleetfed.sdk.models import as_run
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire import codec, compression

RECORDS: Final = {
    *("Result", "MetricReport", "Measurement", "Statistics", "Trained", "Evaluated", "Dataset"),
    *("TrainingTask", "Training", "Eligibility", "DeviceConfig", "DataConfig"),
}
OPTIONAL_INTERFACES: Final = {"MeasuringTrainer", "EvaluatingTrainer", "PredictingTrainer", "ExampleSource"}
WITH_OWN_TEST: Final = {"Anomaly", "CurrentModel", "Fleet", "LoadedModel", "MLflowCallback", "TrainingFunction"}
MARKS: Final = {
    "Comparison": pytest.mark.long,
    "Run.compare": pytest.mark.long,
    "TensorBoardCallback": pytest.mark.slow,
    "build": pytest.mark.tensorflow,
    "simulate": pytest.mark.long,
}


@pytest.fixture(autouse=True)
def _in_directory_with_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    for name, (x, y) in partition(X, Y, devices=3, by="iid").items():
        np.savez(f"data/{name}.npz", x=x, y=y)


def release(data: bytes, card: ModelCard, **about: Any) -> None:
    """Release a model in the state directory ``state``, as a device does."""
    file = Path("state/released.tflite").absolute()
    file.parent.mkdir()
    file.write_bytes(data)
    held = HeldModel(version=1, sha256=hashlib.sha256(data).digest(), card=bytes(16))
    ReleaseDirectory(file.with_name("release")).put(file, card.encode(), describe(held, card, np.empty(0)) | about)


def test_every_main_public_name_has_an_example() -> None:
    plain = {
        name for name, each in PUBLIC.items() if isinstance(each, type) and issubclass(each, Exception | enum.Enum)
    }
    missing = PUBLIC.keys() - plain - RECORDS - OPTIONAL_INTERFACES - examples().keys()
    assert not missing


@pytest.mark.long
def test_no_example_is_skipped_or_stands_where_doctest_does_not_look() -> None:
    found = [example for test in examples().values() for example in test.examples]
    lines = [line for path in sources() for line in path.read_text().splitlines()]
    assert len(found) == sum(line.lstrip().startswith(">>> ") for line in lines)
    assert not [example.source for example in found if "+SKIP" in example.source]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=MARKS.get(name, ()))
        for name in examples()
        if name not in WITH_OWN_TEST and name not in IN_TORCH_SUITE
    ],
)
def test_example(name: str) -> None:
    run_example(name)


@pytest.mark.parametrize("name", ["CurrentModel", "LoadedModel"])
def test_example_with_a_released_classifier(name: str) -> None:
    model = zoo.load("digits")
    release(model.data, model.card)
    run_example(name)


def test_example_with_a_released_autoencoder() -> None:
    vector = ROOT / "tests/vectors/task_autoencoder"
    card = ModelCard.decode(vector.with_suffix(".card").read_bytes())
    data = compression.decompress(vector.with_suffix(".tflite.zst").read_bytes(), size=card.file_bytes)
    normal = np.random.default_rng(1).random((20, *card.input_shape), dtype=np.float32)
    with Model(data, card) as model:
        release(data, card, anomaly=calibrate_detector(model, Dataset(normal, np.empty((20, 0))), 2.0))
    run_example("Anomaly")


def test_example_function_trains_for_a_device(monkeypatch: pytest.MonkeyPatch) -> None:
    from flask import Request

    monkeypatch.setenv("FLEETFED_SECRET", SECRET)
    train = run_example("TrainingFunction")["train"]
    model = zoo.load("digits")
    call = Call(action=Action.TRAIN, device="d-01", card=model.card.encode(), model=model.data, seconds=1000.0)
    body, status, _ = train(Request.from_values(data=codec.encode(call), headers={SECRET_HEADER: SECRET}))
    assert status == 200
    assert codec.decode(Reply, body, limit=len(body)).figures.seen


@pytest.mark.slow
@pytest.mark.usefixtures("mlflow_uri")
def test_example_with_mlflow() -> None:
    run_example("MLflowCallback")


@pytest.mark.slow
async def test_example_with_a_running_fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with prepared(tmp_path / "fleet", devices=3, cohort=3) as local:
        local.settings = dataclasses.replace(
            local.settings,
            model=as_run("digits", seed=2).save(tmp_path / "digits.tflite"),
            data={name: {"path": str(tmp_path / f"data/{name}.npz")} for name in local.devices},
            device={},
        )
        await local.start()
        await local.until(lambda status: True)
        monkeypatch.chdir(local.directory.operator.parent)
        await asyncio.to_thread(run_example, "Fleet")
