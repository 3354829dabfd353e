"""The warning of `fleetfed init`, `invite` and `join` that updates are not masked."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.joined_hub import JoinedHub

from fleetfed.cli.app import run
from fleetfed.cli.join import masks
from fleetfed.cli.join.services import LocalService


def warns(capsys: pytest.CaptureFixture[str], line: str) -> bool:
    assert run([*line.split(), "--json"]) == 0
    return "updates are not masked" in capsys.readouterr().err


@pytest.mark.long_cases
@pytest.mark.parametrize("option", ["", "--minimum-cohort 1", "--allow-plain"])
def test_init_and_the_servers_joins_warn_unless_masks_are_required(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], option: str
) -> None:
    monkeypatch.chdir(tmp_path)
    for line in (
        f"init acme --hub hub --model digits --dir . {option}",
        "join hub.invitation --dir hub",
        "join coordinator.invitation --dir cloud",
        "join --dir hub --only broker",
    ):
        assert warns(capsys, line) == bool(option), line


@pytest.mark.long
def test_device_is_warned_by_the_newest_policy_on_its_machine(
    hub: JoinedHub, capsys: pytest.CaptureFixture[str]
) -> None:
    assert not warns(capsys, "invite device")
    assert warns(capsys, "keys policy set modes=plain minimum_cohort=1")
    assert warns(capsys, "invite device")
    assert warns(capsys, f"join {hub.invite()} --dir hub")


@pytest.mark.long
def test_join_without_a_readable_policy_says_that_it_cannot_tell(
    hub: JoinedHub, capsys: pytest.CaptureFixture[str]
) -> None:
    hub.run("join coordinator.invitation --dir cloud")
    Path("cloud/coordinator/identity/trust/bundle.bin").write_bytes(b"corrupt")
    masks.warn([LocalService("coordinator", Path("cloud/coordinator"))])
    assert "cannot tell whether" in capsys.readouterr().err
