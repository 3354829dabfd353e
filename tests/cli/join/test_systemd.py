import time
from pathlib import Path

import pytest

from fleetfed.cli.join import systemd
from fleetfed.cli.join.outcome import Check, Outcome
from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.upgrade import upgrade
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.system.systemd import Condition


def report(monkeypatch: pytest.MonkeyPatch, condition: Condition, *, to_systemd: str, in_file: str) -> None:
    """Pretend that an active service has reported this."""
    unit = {"ActiveState": "active", "SubState": "running", "MainPID": "7"}
    monkeypatch.setattr(systemd, "_unit_properties", lambda _, *names: {name: unit[name] for name in names})
    monkeypatch.setattr(systemd, "_run", lambda *_: f"{condition}: {to_systemd}")
    monkeypatch.setattr(LocalService, "problem", lambda *_: in_file)
    monkeypatch.setattr(time, "sleep", lambda _: None)


def test_release_that_cannot_read_its_state_is_rolled_back_during_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    problem = "trust.bin is corrupt. Restore it"
    report(monkeypatch, Condition.STATE_UNUSABLE, to_systemd=problem[:20], in_file=problem)
    new = systemd.wait(systemd.local_service("gateway"), 0)
    old = Outcome({Check.PROCESS: "", Check.CONNECTION: "not connected"})
    with pytest.raises(CommandFailedError, match="rolled back"):
        upgrade(dict, lambda: {"gateway": new}, lambda _: {"gateway": old})
    assert new.failure == problem


def test_device_that_cannot_write_its_status_fails_with_the_text_from_systemd(monkeypatch: pytest.MonkeyPatch) -> None:
    report(monkeypatch, Condition.STATE_UNUSABLE, to_systemd="no space", in_file="it has not reported its status yet")
    assert systemd.wait(systemd.local_service("device"), 0).failure == "no space"


@pytest.mark.parametrize("condition", [Condition.WORKING, Condition.NOT_CONNECTED])
def test_wait_decides_by_the_condition_and_not_by_the_text(
    monkeypatch: pytest.MonkeyPatch, condition: Condition
) -> None:
    text = "offline: unusable: a child takes part in no round: it is not connected"
    report(monkeypatch, condition, to_systemd=text, in_file=text)
    outcome = systemd.wait(systemd.local_service("gateway"), 0)
    assert not outcome.problem_of(Check.PROCESS)
    assert bool(outcome.problem_of(Check.CONNECTION)) == (condition is Condition.NOT_CONNECTED)


@pytest.mark.parametrize("status", ["", "connected", "resting: connected"])
def test_active_service_without_a_known_condition_is_not_connected(
    monkeypatch: pytest.MonkeyPatch, status: str
) -> None:
    report(monkeypatch, Condition.WORKING, to_systemd="connected", in_file="")
    monkeypatch.setattr(systemd, "_run", lambda *_: status)
    assert systemd.wait(systemd.local_service("gateway"), 0).problem_of(Check.CONNECTION)


@pytest.mark.parametrize(
    ("file", "text", "warns"),
    [
        ("cgroup.controllers", "cpu io memory pids", False),
        ("cgroup.controllers", "cpu io pids", True),
        ("memory/memory.limit_in_bytes", "0", False),
        ("cpu/cpu.shares", "1024", True),
    ],
)
def test_only_a_missing_memory_cgroup_causes_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], file: str, text: str, warns: bool
) -> None:
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text(text)
    systemd.warn_unless_memory_is_limited(tmp_path)
    assert ("cgroup_enable=memory" in capsys.readouterr().err) == warns
