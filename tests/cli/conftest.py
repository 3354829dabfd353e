"""A key directory and a coordinator for the commands to work on."""

from __future__ import annotations

import asyncio
import shlex
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Self

import pytest
from fleetfed_testing.command_line import Shell
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.joined_hub import hub
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cli.app import run
from fleetfed.cli.options import control
from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.topics import Verb

__all__ = ["hub"]


@pytest.fixture(scope="session")
def first_keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The result of `fleetfed keys init`, of which each test gets a copy."""
    directory = tmp_path_factory.mktemp("fleet") / "keys"
    assert run(["keys", "init", "--fleet", "demo", "--keys", str(directory), "--root-keys", "1/2"]) == 0
    return directory


@pytest.fixture
def keys(first_keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Path:
    capsys.readouterr()
    return Path(shutil.copytree(first_keys, tmp_path / "keys"))


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """A coordinator that has finished one round."""
    world = World(tmp_path, autostart=False)
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    await world.hear("north", Verb.DEVICES, north.listed(now=world.clock.now, labels={"class": "pi5"}))
    await world.ask(Command.ROUND_START, rounds=1)
    await world.run_round(north)
    yield world
    await world.close()


@pytest.fixture
async def shell(world: World, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Shell:
    """Run command lines against the coordinator, without a broker."""
    loop = asyncio.get_running_loop()

    class DirectClient(ControlClient):
        def __init__(self, *_: object, **__: object) -> None:
            self.config = OperatorConfig(identity=world.config.state, broker=world.config.broker)

        async def __aenter__(self) -> Self:
            return self

        async def __aexit__(self, *_: object) -> None:
            pass

        async def request(self, command: Command, arguments: Any = None, **_: Any) -> dict[str, Any]:
            answer = await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(world.ask(command, **arguments), loop))
            if answer.error:
                raise RejectedError(answer.error, answer.detail)
            return answer.result

    async def fleetfed(line: str) -> str:
        capsys.readouterr()
        assert await asyncio.to_thread(run, shlex.split(line)) == 0
        return " ".join(capsys.readouterr().out.split())

    monkeypatch.setattr(control, "ControlClient", DirectClient)
    monkeypatch.setattr(OperatorConfig, "load", lambda _: DirectClient().config)
    return fleetfed
