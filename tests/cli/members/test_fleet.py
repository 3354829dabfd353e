"""`fleetfed fleet` against a coordinator."""

from __future__ import annotations

import json
from typing import Any

import pytest
from fleetfed_testing.command_line import Shell
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.wire.devices import DeviceOutcome
from fleetfed.shared.wire.topics import Verb


@pytest.mark.long
async def test_a_quarantine_is_added_listed_and_lifted(shell: Shell) -> None:
    assert json.loads(await shell("fleet quarantine a --json"))["known"] is True
    assert "op quarantined by an operator" in await shell("fleet quarantine")
    assert json.loads(await shell("fleet unquarantine a --json")) == {"device": "a", "quarantined": False}


@pytest.mark.parametrize(
    ("options", "matches"),
    [("--label class=pi5", 3), ("--label class=pi3", 0), ("--state lost", 0), ("--site north", 3), ("--site south", 0)],
)
@pytest.mark.long
async def test_fleet_devices_lists_only_devices_matching_the_filters(shell: Shell, options: str, matches: int) -> None:
    shown = await shell(f"fleet devices {options}")
    assert shown.count("north ready") == matches
    assert (shown == "no device matches") == (not matches)


async def test_a_device_shows_its_last_round_its_speed_and_its_clock(shell: Shell, world: World) -> None:
    facts: dict[str, Any] = {
        "round": 1,
        "outcome": DeviceOutcome.DECLINED,
        "reason": "battery",
        "work_time": 400,
        "clock_offset": -120_000,
    }
    await world.pass_time(1000)
    await world.hear(
        "north", Verb.DEVICES, ScriptedGateway(world.fleet, "north", ["a"]).listed(now=world.clock.now, **facts)
    )
    shown = await shell("fleet devices")
    assert all(words in shown for words in ("declined: battery", "< 1 s", "reasons: battery (1)"))
    assert "clock offset 2 min behind" in await shell("fleet show a")


async def test_quarantine_output_shows_the_unquarantine_command(shell: Shell) -> None:
    assert "`fleetfed fleet unquarantine a`" in await shell("fleet quarantine a --reason 'broken sensor'")
    (row,) = json.loads(await shell("fleet quarantine --json"))["quarantined"]
    assert (row["device"], row["reason"]) == ("a", "broken sensor")
    assert "a can participate again" in await shell("fleet unquarantine a")
    assert await shell("fleet quarantine") == "no device is quarantined"
