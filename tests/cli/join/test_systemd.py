from pathlib import Path

import pytest

from fleetfed.cli.join import systemd
from fleetfed.cli.join.outcome import Check, Outcome
from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.upgrade import upgrade
from fleetfed.shared.control.errors import CommandFailedError


def test_release_that_cannot_read_its_state_is_rolled_back_during_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    problem = "the gateway takes part in no round: trust.bin is corrupt"
    monkeypatch.setattr(
        systemd, "_unit_properties", lambda *_: {"ActiveState": "active", "SubState": "running", "MainPID": "7"}
    )
    monkeypatch.setattr(systemd, "_run", lambda *_: problem)
    monkeypatch.setattr(LocalService, "problem", lambda *_: problem)
    new = systemd.wait(systemd.local_service("gateway"), 0)
    old = Outcome({Check.PROCESS: "", Check.CONNECTION: "not connected"})
    with pytest.raises(CommandFailedError, match="rolled back"):
        upgrade(dict, lambda: {"gateway": new}, lambda _: {"gateway": old})
    assert new.failure == problem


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
