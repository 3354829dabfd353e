"""Every command that talks to the coordinator prints its reply, as text and as JSON."""

from __future__ import annotations

import json
from typing import Any

import pytest
from fleetfed_testing.command_line import Shell
from fleetfed_testing.coordinator_harness import World

from fleetfed.shared.wire.messages import Command


@pytest.mark.parametrize(
    ("line", "command", "arguments", "text"),
    [
        ("round status", Command.ROUND_STATUS, {}, "1 committed plain 2"),
        ("round list", Command.ROUND_LIST, {}, "1 committed plain 2"),
        ("model list", Command.MODEL_LIST, {}, "version accuracy"),
        ("model show", Command.MODEL_SHOW, {}, "origin round parent 1"),
        ("model show 1", Command.MODEL_SHOW, {"version": 1}, "parent 0"),
        ("release list", Command.RELEASE_LIST, {}, "all devices"),
        ("fleet list", Command.FLEET_LIST, {}, "north ready"),
        ("fleet devices --limit 2", Command.FLEET_DEVICES, {"limit": 2}, "2 of 3 devices"),
        ("fleet show north", Command.FLEET_SHOW, {"id": "north"}, "id north kind gateway state ready"),
        ("fleet show a", Command.FLEET_SHOW, {"id": "a"}, "labels class pi5"),
    ],
)
@pytest.mark.long
async def test_a_query_prints_the_reply_unchanged_as_json(
    shell: Shell, world: World, line: str, command: Command, arguments: dict[str, Any], text: str
) -> None:
    assert json.loads(await shell(f"{line} --json")) == (await world.ask(command, **arguments)).result
    assert text in await shell(line)


async def test_rounds_are_started_paused_resumed_and_aborted(shell: Shell) -> None:
    assert "state collecting round 3 rounds 3" in await shell("round start --rounds 3 --set training.epochs=2")
    assert "state collecting" in await shell("round pause")
    assert json.loads(await shell("round resume --json"))["rounds"] == 3
    assert "state paused" in await shell("round abort --reason 'wrong rate'")
    assert "round 3 aborted: wrong rate" in await shell("round status")
