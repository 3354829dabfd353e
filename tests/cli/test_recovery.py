"""`fleetfed coordinator backup`, `restore` and `catch-up`, without a broker."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.command_line import call
from fleetfed_testing.coordinator_harness import World

from fleetfed.cli.app import run
from fleetfed.shared.system.files import lock_directory


@pytest.fixture
def config(world: World) -> Path:
    """The configuration file of `world`."""
    world.identity.save(world.config.identity)
    path = world.directory / "coordinator.toml"
    path.write_text('identity = "identity"\nstate = "state"\n[broker]\nhost = "localhost"\ntls = false\n')
    return path


@contextlib.contextmanager
def running(config: Path, **progress: Any) -> Iterator[None]:
    """Hold the state directory as a running coordinator does, with this progress in its status file."""
    state = config.with_name("state")
    catch_up = {"waiting_for": "", "steps": [], "paused": ""} | progress
    with lock_directory(state):
        (state / "status.json").write_text(json.dumps({"model_version": 6, "round": 5, "catch_up": catch_up}))
        yield


async def test_restore_of_a_live_backup_reports_the_replaced_database(
    world: World, config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = config.with_name("fleet.tar")
    assert run(["coordinator", "backup", str(file), "-c", str(config)]) == 0
    assert capsys.readouterr().out == f"{file}: version 2, round 2, {file.stat().st_size:,} bytes\n"
    await world.close()
    assert run(["coordinator", "restore", str(file), "-c", str(config)]) == 0
    (replaced,) = world.config.state.glob("replaced-*")
    assert f"version 2, round 2.\nThe previous database is in {replaced}." in capsys.readouterr().out
    assert call(capsys, "coordinator", "backup", file, "-c", config)[1]["version"] == 2
    shutil.rmtree(world.config.state)
    code, answer = call(capsys, "coordinator", "restore", file, "-c", config)
    assert (code, answer["version"], answer["replaced"]) == (0, 2, None)


@pytest.mark.long
def test_a_running_coordinator_reports_how_it_caught_up(config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with running(config, steps=["adopted version 6"], paused="a backup was restored"):
        assert call(capsys, "coordinator", "catch-up", "-c", config)[1]["version"] == 6
        assert run(["coordinator", "catch-up", "-c", str(config)]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "Adopted version 6.",
        "The coordinator is at version 6, round 5.",
        "Rounds are paused: a backup was restored.",
    ]


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("options", "code", "words"),
    [
        (("--wait", 0), 1, "still waiting for g-north"),
        (("--version", 9), 2, "in use by another process"),
        (("--model", __file__), 2, "--model needs --version"),
    ],
    ids=["unfinished", "version", "model"],
)
def test_catch_up_command_fails_if_coordinator_has_not_caught_up(
    config: Path, capsys: pytest.CaptureFixture[str], options: tuple[object, ...], code: int, words: str
) -> None:
    with running(config, waiting_for="g-north"):
        found, answer = call(capsys, "coordinator", "catch-up", "-c", config, *options)
    assert (found, words in answer["detail"]) == (code, True)


async def test_claim_store_replaces_another_owner_only_while_the_coordinator_is_stopped(
    world: World, config: Path
) -> None:
    await world.close()
    owner, command = world.config.state / "blobs" / "owner", ["coordinator", "claim-store", "-c", str(config)]
    own = owner.read_text()
    owner.write_text(f"{0:032} 9\n")
    with running(config):
        assert run(command) == 2
    assert owner.read_text() != own
    assert run(command) == 0
    assert owner.read_text() == own
