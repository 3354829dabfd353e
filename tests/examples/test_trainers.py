"""Covers `examples/trainers`: each learns in a small fleet whose sums are plain means."""

from __future__ import annotations

import runpy
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from fleetfed.cloud_coordinator.coordinator.training.custom_evaluator import CustomEvaluator
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.factory import make_trainer
from fleetfed.device.training.trainer import TrainingTask
from fleetfed.models.pytorch.tensors import build_from_tensors, read_arrays
from fleetfed.sdk.data import datasets
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.table import read_weights, write_weights
from fleetfed.shared.wire.messages import Eligibility, Training

EXAMPLES = Path(__file__).parents[2] / "examples" / "trainers"
DEVICES, ROUNDS = 3, 3


@pytest.fixture
def example(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """One of the examples as a user has it: a file in the directory of the settings."""
    name: str = request.param
    (tmp_path / f"{name}.py").write_text((EXAMPLES / f"{name}.py").read_text())
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    yield name
    sys.modules.pop(name, None)


@pytest.mark.parametrize(("example", "needs"), [("linear", "numpy"), ("sklearn_net", "sklearn")], indirect=["example"])
def test_example_evaluator_loads_without_the_device_package(
    example: str, needs: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip(needs)
    monkeypatch.setitem(sys.modules, "fleetfed.device", None)
    assert callable(runpy.run_module(example)["measure"])


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("example", "needs", "reaches"),
    [("linear", "numpy", 0.85), ("sklearn_net", "sklearn", 0.85)],
    indirect=["example"],
)
def test_example_custom_trainer_learns_without_a_tflite_model(
    example: str, needs: str, reaches: float, tmp_path: Path
) -> None:
    pytest.importorskip(needs)
    partitioning = datasets.PartitionConfig(devices=DEVICES, scheme="dirichlet", alpha=1.0, seed=1, per_device=0)
    partition = datasets.load("digits", partitioning)
    partition.validation.save(tmp_path / "validation.npz")
    trainers = []
    for number, data in enumerate(partition.devices):
        data.save(tmp_path / f"{number}.npz")
        settings = DeviceConfig(
            identity=tmp_path,
            state=tmp_path,
            broker=DeviceEndpoint(host="localhost"),
            data=DataConfig(path=tmp_path / f"{number}.npz"),
            trainer=f"{example}:trainer",
        )
        trainers.append(make_trainer(settings))
    evaluator = CustomEvaluator(f"{example}:measure")

    runpy.run_module(example, run_name="__main__")
    weights = next(path for path in tmp_path.glob(f"{example}.*") if path.suffix in (".npz", ".safetensors"))
    file, card = build_from_tensors(read_arrays(weights), name=example, classes=10)
    model = tmp_path / f"model{card.suffix}"
    model.write_bytes(file)
    before = evaluator.evaluate(file, card)["accuracy"]
    for number in range(ROUNDS):
        moved, examples = np.zeros(card.parameters, dtype=np.float32), 0
        for trainer in trainers:
            assert "examples" in trainer.prepare(card)
            task = TrainingTask(
                training=Training(epochs=3),
                eligibility=Eligibility(),
                card=card,
                model=model,
                rng=np.random.default_rng(number),
                cancelled=lambda: False,
            )
            trained = trainer.train(task)
            moved += trained.delta * trained.examples
            examples += trained.examples
        patched = bytearray(model.read_bytes())
        write_weights(patched, card.table, read_weights(patched, card.table) + moved / np.float32(examples))
        model.write_bytes(patched)
    assert evaluator.evaluate(model.read_bytes(), card)["accuracy"] > max(reaches, before)
