"""Covers the health of a whole device: it is healthy only if it does every job, and notices when a cause has gone."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
from fleetfed_testing.brokers import Embedded, FleetPki
from fleetfed_testing.device_site import Site
from fleetfed_testing.faults import BROKEN, plant_fault

from fleetfed.device import config, worker
from fleetfed.device.sensors import supervisor
from fleetfed.device.serving import updater
from fleetfed.device.training.factory import make_trainer
from fleetfed.device.training.supervisor import TrainerProcess
from fleetfed.device.trial import run_trial
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.system.health import find_dead_process
from fleetfed.shared.wire.messages import DeclineReason, MemberState, Training
from tests.device.command import run

SENSORS = '[data.sensors]\nbroker = {{ host = "127.0.0.1", port = {} }}\nchannels.flow.topic = "plant/+/flow"'


def health(site: Site) -> int:
    return run("status", "--healthy", "--config", site.directory / "device.toml")


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "RETRY_SECONDS", 0.2)
    monkeypatch.setattr(updater, "FIRST_RELEASE_RECHECK_DELAY_MS", 100)
    monkeypatch.setattr(sys, "path", list(sys.path))


def start_with_child(site: Site, text: str) -> None:
    site.thread(text=text, trainer=TrainerProcess(config.load(site.settings(text)), site.directory))


@pytest.mark.slow
def test_device_is_unhealthy_until_its_runtime_loads_and_then_releases_the_model(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = site.directory / "broken" / "ai_edge_litert.py"
    broken.parent.mkdir()
    broken.write_text("raise ValueError('numpy.dtype size changed')")
    monkeypatch.setenv("PYTHONPATH", str(broken.parent), prepend=os.pathsep)
    site.publish_model()
    start_with_child(site, '[data]\npath = "data.npz"')
    site.wait_status(lambda s: "numpy.dtype size changed" in s["not_ready_reason"] and s["release"]["held_back"])
    assert health(site) == 1
    broken.unlink()
    site.wait_status(lambda s: not s["not_ready_reason"] and s["release"]["version"] == 1)
    assert health(site) == 0


@pytest.mark.slow
def test_device_notices_a_corrected_data_function_without_a_restart(site: Site) -> None:
    source = site.directory / "sensor.py"
    source.write_text("def read():\n    raise KeyError('typo')\n")
    start_with_child(site, '[data]\nfunction = "sensor:read"')
    site.wait_status(lambda s: "typo" in s["not_ready"])
    source.write_text("import numpy as np\ndef read():\n    return np.zeros((9, 8, 8, 1)), np.zeros(9, int)\n")
    site.wait_status(lambda s: not s["not_ready"])


@pytest.mark.long
def test_device_without_data_is_healthy(site: Site) -> None:
    site.publish_model()
    site.thread(text='[data]\npath = "later.npz"')
    site.wait_status(lambda s: "later.npz" in s["not_ready"] and s["model_version"] and not s["not_ready_reason"])
    assert health(site) == 0


def test_device_stays_healthy_under_plans_with_an_impossible_setting(site: Site) -> None:
    site.publish_model()
    site.thread()
    for number in range(1, worker.MAX_CONSECUTIVE_FAILURES + 2):
        site.next_plan(training=Training(class_weight={"no such class": 2.0}))
        site.gateway.wait(lambda number=number: len(site.gateway.declines) >= number)  # type: ignore[misc]
    assert {decline.reason for _, decline in site.gateway.declines} == {DeclineReason.TRAINING_FAILED}
    site.wait_status(lambda s: len(s["rounds"]) > worker.MAX_CONSECUTIVE_FAILURES)
    assert health(site) == 0


@pytest.mark.long
def test_release_that_could_not_be_stored_is_repeated_without_a_new_version(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object, **__: object) -> Path:
        raise OSError("No space left on device")

    with monkeypatch.context() as disk:
        disk.setattr("fleetfed.device.serving.directory.ReleaseDirectory.put", full)
        site.publish_model()
        site.thread()
        site.wait_status(lambda s: s["release"]["held_back"] == "model_not_stored")
    site.wait_status(lambda s: s["release"]["version"] == 1)


@pytest.mark.slow
def test_device_with_a_pytorch_module_is_unhealthy_while_torch_does_not_import(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = site.directory / "broken"
    broken.mkdir()
    (broken / "torch.py").write_text("raise OSError('libtorch_cpu.so: cannot open shared object file')")
    (broken / "safetensors.py").touch()
    monkeypatch.setenv("PYTHONPATH", str(broken), prepend=os.pathsep)
    process = site.process('torch_module = "net:make"\n[data]\npath = "data.npz"')
    site.wait_status(lambda s: "PyTorch does not load" in s["not_ready_reason"])
    assert "libtorch_cpu.so" in site.status["not_ready_reason"]
    site.gateway.wait(lambda: any(each.problem == "no_runtime" for each in site.gateway.presence.values()))
    assert (health(site), process.poll()) == (1, None)


@pytest.mark.parametrize("error", [None, "ValueError('numpy.dtype size changed')"], ids=["missing", "broken"])
@pytest.mark.long
def test_trial_fails_its_runtime_check_if_torch_does_not_import(
    site: Site, monkeypatch: pytest.MonkeyPatch, error: str | None
) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    if error:
        del sys.modules["torch"]
        monkeypatch.delitem(sys.modules, "fleetfed.shared.model.torch.graph", raising=False)
        (site.directory / "torch.py").write_text(f"raise {error}")
        (site.directory / "safetensors.py").touch()
        monkeypatch.syspath_prepend(site.directory)
        monkeypatch.setenv("PYTHONPATH", str(site.directory), prepend=os.pathsep)
    else:
        plant_fault(site.directory, monkeypatch, "device.training.child", "sys.modules['torch'] = None")
    settings = config.load(site.settings('torch_module = "net:make"\n[data]\npath = "data.npz"'))
    with pytest.raises(DataError) as caught:
        make_trainer(settings)
    assert caught.value.problem is DataProblem.NO_RUNTIME
    assert run_trial(settings) == {"runtime": str(caught.value)}


def wait_for_presence(site: Site, state: MemberState, problem: str = "") -> None:
    members = site.gateway.presence.values()
    site.gateway.wait(lambda: any((each.state, each.problem) == (state, problem) for each in members))


@pytest.mark.long
def test_device_names_silent_sensors_and_a_lost_sensor_broker_and_stays_ready(
    site: Site, fleet_pki: FleetPki, capsys: pytest.CaptureFixture[str]
) -> None:
    plant = Embedded(site.directory / "plant", fleet_pki, tls=False)
    try:
        site.thread(text=SENSORS.format(plant.port))
        site.wait_status(lambda s: "no sensor has sent" in s["sensor_input"] and not s["sensor_broker"])
    finally:
        plant.stop()
    site.wait_status(lambda s: s["sensor_broker"] and not s["not_ready_reason"])
    assert health(site) == 0
    wait_for_presence(site, MemberState.READY)
    run("status", "--config", site.directory / "device.toml")
    assert f"sensors' broker at 127.0.0.1:{plant.port}" in capsys.readouterr().out


def test_device_is_not_ready_until_its_sensor_process_stops_crashing(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    fault = plant_fault(site.directory, monkeypatch, "device.sensors", "raise ImportError('broken on purpose')")
    monkeypatch.setattr(supervisor, "_FIRST_RESTART_DELAY_SECONDS", 0.1)
    # Each start reads this, and the first healthy process may start just before the fault is removed.
    monkeypatch.setattr(supervisor, "STABLE_UPTIME_SECONDS", 3.0)
    site.thread(text=SENSORS.format(1))
    wait_for_presence(site, MemberState.NOT_READY, "sensor_crash_loop")
    site.wait_status(lambda s: "broken on purpose" in s["not_ready_reason"])
    assert health(site) == 1
    fault.unlink()
    wait_for_presence(site, MemberState.READY)
    site.wait_status(lambda s: not s["not_ready_reason"])


@pytest.mark.slow
def test_device_that_crashed_twice_is_not_ready_until_an_update_is_accepted(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    fault = plant_fault(site.directory, monkeypatch, "device.update", f"sign = {BROKEN}")
    site.publish_model()
    plan, plan_hash = site.next_plan()
    for _ in range(2):
        assert site.gateway.wait(site.process().poll) == 1
    site.gateway.end_round(plan.round, plan_hash)
    fault.unlink()
    site.process()
    wait_for_presence(site, MemberState.NOT_READY, "crash_loop")
    assert "crashed 2 times in a row: ValueError" in site.status["not_ready_reason"]
    assert health(site) == 1
    site.next_plan()
    wait_for_presence(site, MemberState.READY)
    site.wait_status(lambda s: not s["not_ready_reason"])


@pytest.mark.long
def test_killed_device_is_unhealthy_at_once_unless_its_pid_is_from_another_container(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    process = site.process()
    site.wait_status(lambda s: not s["not_ready_reason"])
    assert health(site) == 0
    process.kill()
    process.wait()
    run("status", "--config", site.directory / "device.toml")
    assert "it is not running" in capsys.readouterr().out
    assert health(site) == 1
    assert not find_dead_process({"pid": process.pid, "pid_namespace": "another"})
