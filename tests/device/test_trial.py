"""A trial finds a fault in each job, needs nothing from outside, and leaves no trace."""

from __future__ import annotations

import os
import socket
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing import pumps
from fleetfed_testing.faults import BROKEN, plant_fault
from fleetfed_testing.small_models import small_model

from fleetfed.device import config
from fleetfed.device.dry_run.fleet import Subject
from fleetfed.device.dry_run.models import try_patching, try_serving
from fleetfed.device.dry_run.rounds import SyntheticTrainer, try_masking
from fleetfed.device.dry_run.sensors import SensorDryRun
from fleetfed.device.trial import run_trial
from fleetfed.models import zoo
from fleetfed.shared.data.sensor_config import SensorConfig
from fleetfed.shared.errors import FleetFedError
from tests.device.command import install_model

PASSED = dict.fromkeys(("runtime", "data", "training", "serving", "masking", "patching"), "")
SENSORS = """
[data.sensors]
broker = {{ host = "127.0.0.1", port = {} }}
channels.flow = {{ topic = "plant/+/flow", unit = "l/min" }}
channels.current = {{ topic = "plant/+/current", unit = "A" }}
"""
COUNTING_TRAINER = """
from fleetfed.device.training.tflite import TfliteTrainer
def make(config):
    count = config.state / "mine" / "count"
    count.write_text(str(int(count.read_text()) + 1))
    return TfliteTrainer(config)
"""


def configure(directory: Path, text: str) -> config.DeviceConfig:
    (directory / "device.toml").write_text(text)
    return config.load(directory / "device.toml", for_data=True)


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def broken(*_: object, **__: object) -> None:
    raise ValueError("broken on purpose")


@pytest.fixture
def subject(tmp_path: Path) -> Subject:
    model = zoo.load("digits", seed=1)
    (tmp_path / "model.tflite").write_bytes(model.data)
    settings = configure(tmp_path, 'release.on_model = "true"')
    return Subject(task="camera", config=settings, card=model.card, file=tmp_path / "model.tflite")


@pytest.mark.long
def test_trial_of_a_paused_private_device_passes_and_runs_no_hook_and_changes_no_file(directory: Path) -> None:
    install_model(directory)
    hooks = f'release.on_model = "touch {directory}/told"\nready.command = "touch {directory}/asked"\n'
    group = f'release.group = "{os.getgid()}"\n'
    settings = configure(
        directory, f'{hooks}{group}data.path = "data.npz"\nconsent.required = true\n[personal]\n[policy.privacy]'
    )
    before = files_in(directory)
    assert run_trial(settings, "camera") == PASSED
    assert files_in(directory) == before


def test_dry_runs_pass_for_a_tiny_model_without_a_graph(subject: Subject) -> None:
    data, card = small_model(1, sizes=(1, 1))
    subject.file.write_bytes(data)
    tiny = replace(subject, card=card)
    try_masking(tiny)
    try_patching(tiny)


@pytest.mark.long
def test_custom_trainer_works_on_a_copy_of_its_state(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_model(directory)
    (directory / "counting.py").write_text(COUNTING_TRAINER)
    (directory / "state/mine").mkdir()
    (directory / "state/mine/count").write_text("7")
    monkeypatch.syspath_prepend(directory)
    before = files_in(directory / "state")
    assert run_trial(configure(directory, 'trainer = "counting:make"\ndata.path = "data.npz"')) == PASSED
    assert files_in(directory / "state") == before


@pytest.mark.parametrize(("job", "work"), [("training", "Train"), ("serving", "Measure")])
@pytest.mark.long
def test_fault_in_the_training_process_fails_only_its_job(
    directory: Path, monkeypatch: pytest.MonkeyPatch, job: str, work: str
) -> None:
    install_model(directory)
    plant_fault(directory, monkeypatch, "device.training.work", f"{work}.__call__ = {BROKEN}")
    found = run_trial(config.load(directory / "device.toml"))
    assert "broken on purpose" in found[job]
    assert found | {job: ""} == PASSED


@pytest.mark.parametrize(
    ("job", "target"),
    [
        ("masking", "shared.secure.masking.mask"),
        ("masking", "shared.aggregate.sketch.CountSketch.apply"),
        ("masking", "shared.privacy.noise.skellam"),
        ("masking", "device.modes.base.NoSecrecy.sign"),
        ("masking", "device.round.cosignatures.Cosignatures.add"),
        ("masking", "device.storage.outbox.Outbox.put"),
        ("masking", "device.link.uploader.Uploader.send_update"),
        ("patching", "device.storage.store.apply_patch"),
        ("patching", "shared.patch.file_patch.apply_file_patch"),
        ("patching", "shared.mqtt.download.Download.chunk"),
        ("serving", "device.serving.directory.ReleaseDirectory.put"),
        ("serving", "device.serving.hook.ModelCommand.run"),
        ("serving", "device.serving.current_model.make_interpreter"),
    ],
)
def test_dry_run_names_an_error_anywhere_in_its_job(
    subject: Subject, monkeypatch: pytest.MonkeyPatch, job: str, target: str
) -> None:
    jobs = {
        "masking": try_masking,
        "patching": try_patching,
        "serving": lambda each: try_serving(each, SyntheticTrainer()),
    }
    monkeypatch.setattr(f"fleetfed.{target}", broken)
    with pytest.raises(FleetFedError, match="broken on purpose"):
        jobs[job](subject)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("target", "says"),
    [
        ("shared.secure.prg.add_mask", "differs from the result"),
        ("shared.secure.prg.add_masks", "all zeros"),
        ("shared.privacy.noise.skellam", "has no noise"),
        ("device.storage.store.DeviceStore.debit", "privacy ledger"),
    ],
)
def test_dry_run_finds_a_protection_that_silently_does_nothing(
    subject: Subject, monkeypatch: pytest.MonkeyPatch, target: str, says: str
) -> None:
    monkeypatch.setattr(f"fleetfed.{target}", lambda *_, **__: 0)
    with pytest.raises(FleetFedError, match=says):
        try_masking(subject)


@pytest.mark.parametrize(
    "kind", ["detector", "", *(pytest.param(each, marks=pytest.mark.slow) for each in ("forecaster", "classifier"))]
)
@pytest.mark.long
def test_sensor_jobs_pass_without_readings_and_without_the_owners_broker(tmp_path: Path, kind: str) -> None:
    if kind:
        install_model(tmp_path, pumps.model(kind))
    with socket.create_server(("127.0.0.1", 0)) as broker:
        found = run_trial(configure(tmp_path, SENSORS.format(broker.getsockname()[1])))
        broker.setblocking(False)
        with pytest.raises(BlockingIOError):
            broker.accept()
    del found["data"]
    assert found == dict.fromkeys([*found, "sensors", "results"], "")
    assert not (tmp_path / "state/readings.db").exists()


@pytest.mark.parametrize(
    ("module", "line", "says"),
    [
        ("device.sensors.collector", "raise ImportError('broken on purpose')", "broken on purpose"),
        ("shared.data.readings.payloads", f"parse = {BROKEN}", "broken on purpose"),
        ("shared.data.readings.store", "ReadingStore.write = lambda *_: None", "stored 0 of"),
    ],
)
@pytest.mark.long
def test_dry_run_fails_if_readings_are_not_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: str, line: str, says: str
) -> None:
    plant_fault(tmp_path, monkeypatch, module, line)
    with pytest.raises(FleetFedError, match=says):
        SensorDryRun(SensorConfig(), None, tmp_path).try_reading()


@pytest.mark.parametrize(
    ("line", "says"),
    [
        (f"Monitor._begin_alarm = {BROKEN}", "broken on purpose"),
        ("Monitor._update_alarm = lambda *_, **__: None", "no alarm"),
    ],
)
@pytest.mark.long
def test_dry_run_fails_if_a_fault_raises_no_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, says: str
) -> None:
    plant_fault(tmp_path, monkeypatch, "device.sensors.monitor", line)
    (tmp_path / "model.tflite").write_bytes(pumps.model().data)
    dry_run = SensorDryRun(SensorConfig(), pumps.model().card, tmp_path)
    dry_run.try_reading()
    with pytest.raises(FleetFedError, match=says):
        dry_run.try_results(tmp_path / "model.tflite")
