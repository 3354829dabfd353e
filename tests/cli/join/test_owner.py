"""Root works in another account's directory only with that account's permissions."""

import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.joined_hub import JoinedHub

from fleetfed.cli.join import trial
from fleetfed.cli.join.owner import as_owner
from fleetfed.cli.join.services import LocalService
from fleetfed.shared.errors import StorageError

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
    pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning"),
]
NOBODY = 65534


@pytest.fixture
def theirs() -> Iterator[Path]:
    # Other accounts cannot enter pytest's directories.
    with tempfile.TemporaryDirectory() as name:
        os.chown(name, NOBODY, NOBODY)
        yield Path(name)


@pytest.mark.long
def test_the_work_cannot_become_root_again(theirs: Path) -> None:
    assert as_owner(theirs, os.getuid) == NOBODY
    with pytest.raises(StorageError, match="not permitted"):
        as_owner(theirs, lambda: os.seteuid(0))


def test_the_work_has_none_of_roots_groups(theirs: Path) -> None:
    os.chown(theirs, NOBODY, 0)
    assert as_owner(theirs, os.getgid) == NOBODY
    assert as_owner(theirs, os.getgroups) == [NOBODY]


@pytest.mark.long
def test_a_fifo_cannot_block_root(theirs: Path) -> None:
    os.mkfifo(theirs / "fifo", 0o644)
    with pytest.raises(StorageError, match="no result within"):
        as_owner(theirs, (theirs / "fifo").read_text, seconds=0.1)


@pytest.mark.long
def test_root_writes_as_the_directorys_owner(hub: JoinedHub, theirs: Path) -> None:
    hub.run(f"join coordinator.invitation --dir {theirs}")
    assert {path.stat().st_uid for path in theirs.rglob("*")} == {NOBODY}
    assert "another account controls" in hub.fails(f"join --dir {theirs} --run")


@pytest.mark.parametrize("link", ["coordinator", "coordinator/identity"])
@pytest.mark.long
def test_a_symlink_does_not_lead_root_into_its_own_directory(hub: JoinedHub, theirs: Path, link: str) -> None:
    with tempfile.TemporaryDirectory() as target:
        Path(target).chmod(0o755)
        (theirs / link).parent.mkdir(exist_ok=True)
        (theirs / link).symlink_to(target)
        assert "Permission denied" in hub.fails(f"join coordinator.invitation --dir {theirs}", 3)
        assert not list(Path(target).iterdir())


@pytest.mark.long
def test_root_runs_the_trial_as_the_directorys_owner_without_its_environment(
    hub: JoinedHub, theirs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This stands in for Python, which may be installed where only root can read it.
    program = theirs / "python"
    program.write_text("""#!/bin/sh\necho '{"default": {"runtime": "'$(id -u)$SECRET'"}}'\n""")
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    monkeypatch.setenv("SECRET", "leaked")
    (device,) = hub.run(f"join {hub.invite()} --dir {theirs}", code=1)["services"]
    assert device["problem"] == str(NOBODY)


def test_root_runs_no_trial_if_the_owner_has_moved_the_directory_away(
    theirs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def move_first(directory: Path, work: Callable[[], Any], **options: Any) -> Any:
        directory.rename(theirs / "moved")
        return as_owner(directory, work, **options)

    # In a directory such as /tmp, an account can rename what it owns.
    os.chown(theirs, 0, 0)
    (theirs / "device").mkdir()
    os.chown(theirs / "device", NOBODY, NOBODY)
    monkeypatch.setattr(trial, "as_owner", move_first)
    outcome = trial.without_systemd(LocalService("device", theirs / "device"))
    assert (outcome.checks, "would run as root" in outcome.note) == ({}, True)
