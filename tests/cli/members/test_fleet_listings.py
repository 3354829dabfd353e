"""`fleet list`, `devices` and `show` include enrolled devices that no gateway reports, with a real hub."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.command_line import Shell
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.joined_hub import JoinedHub

from fleetfed.cli.app import run
from fleetfed.sdk.client.control import OperatorConfig
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.messages import MemberState

LOAD_CONFIG = OperatorConfig.load
pytestmark = pytest.mark.long


def summary(device: str, site: str = "north") -> DeviceSummary:
    return DeviceSummary(id=device, site=site, state=MemberState.READY, labels={"class": "pi5"})


def report(world: World, *devices: DeviceSummary, truncated: bool = False) -> None:
    world.coordinator.fleet.update_devices("north", DeviceList(devices=devices, truncated=truncated))


def enroll(hub: JoinedHub, name: str, site: str) -> None:
    hub.run(f"join {hub.invite(f'--id d-{name} --site {site}')} --dir {name} --hardware till-{name}")


@pytest.fixture
def enrolled(hub: JoinedHub) -> JoinedHub:
    """A hub with the devices `seen`, `blocked` and the revoked `gone` at north, and `orphan` at main."""
    hub.run("invite gateway --site north")
    for name, site in (("seen", "north"), ("blocked", "north"), ("gone", "north"), ("orphan", "main")):
        enroll(hub, name, site)
    hub.run("revoke d-gone", 1)
    return hub


@pytest.fixture
def fleetfed(enrolled: JoinedHub, world: World, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Shell:
    """A shell whose coordinator has only the site north, and has heard only `seen`."""
    monkeypatch.setattr(OperatorConfig, "load", LOAD_CONFIG)
    report(world, summary("d-seen"))
    return shell


async def answer(fleetfed: Shell, line: str) -> Any:
    return json.loads(await fleetfed(f"{line} --json"))


async def states(fleetfed: Shell, options: str = "") -> list[tuple[str, str]]:
    return [(row["id"], row["state"]) for row in (await answer(fleetfed, f"fleet devices {options}"))["devices"]]


async def test_fleet_list_counts_enrolled_devices_also_at_a_site_without_a_gateway(
    fleetfed: Shell, world: World
) -> None:
    counts = world.coordinator.fleet.device_counts["north"]
    world.coordinator.fleet.update_device_count("north", replace(counts, devices=1, ready=1))
    listed = await answer(fleetfed, "fleet list")
    assert [(row["site"], row["enrolled"], row["devices"]) for row in listed["gateways"]] == [("north", 2, 1)]
    assert (listed["devices_enrolled"], listed["sites_without_gateway"]) == (3, {"main": 1})
    text = await fleetfed("fleet list")
    assert "north ready north 2 1 1" in text
    assert "1 unreported main no_gateway - 1 0" in text


async def test_fleet_devices_lists_unreported_devices_first_and_filters_them(fleetfed: Shell) -> None:
    orphan = ("d-orphan", "unreported")
    blocked = ("d-blocked", "unreported")
    seen = ("d-seen", "ready")
    expected = {
        "": [orphan, blocked, seen],
        "--site north": [blocked, seen],
        "--site main": [orphan],
        "--search TILL-B": [blocked],
        "--state unreported": [orphan, blocked],
        "--state ready": [seen],
        "--state lost": [],
        "--label class=pi5": [seen],
        "--limit 1": [orphan],
    }
    assert {options: await states(fleetfed, options) for options in expected} == expected
    text = await fleetfed("fleet devices --limit 1")
    assert "d-orphan (till-orphan) main unreported" in text
    assert "no gateway reports it at this site, its site has no gateway" in text
    assert "Showing 1 of 3 devices" in text


async def test_fleet_show_knows_unreported_devices_and_sites_without_a_gateway(fleetfed: Shell) -> None:
    for member in ("d-blocked", "till-blocked"):
        device = await answer(fleetfed, f"fleet show {member}")
        assert (device["id"], device["site"], device["state"]) == ("d-blocked", "north", "unreported")
    assert "no gateway reports it" in await fleetfed("fleet show d-blocked")
    assert (await answer(fleetfed, "fleet show d-seen"))["state"] == "ready"
    north = await answer(fleetfed, "fleet show north")
    assert (north["enrolled"], [row["state"] for row in north["members"]]) == (2, ["unreported", "ready"])
    text = await fleetfed("fleet show main")
    assert "state no_gateway" in text
    assert "d-orphan (till-orphan) main unreported" in text
    for unknown in ("d-gone", "nowhere"):
        assert await asyncio.to_thread(run, ["fleet", "show", unknown]) == 5


async def test_device_that_only_its_former_site_lists_is_unreported_at_the_new_one(
    fleetfed: Shell, world: World
) -> None:
    report(world, summary("d-orphan", site="north"))
    assert await states(fleetfed, "--site main") == [("d-orphan", "unreported")]
    device = await answer(fleetfed, "fleet show d-orphan")
    assert (device["site"], device["state"]) == ("main", "unreported")


async def test_device_that_a_truncated_list_lacks_is_only_counted(
    fleetfed: Shell, world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    report(world, summary("d-seen"), truncated=True)
    assert await asyncio.to_thread(run, ["fleet", "devices"]) == 0
    printed = capsys.readouterr()
    assert "d-blocked" not in printed.out
    assert "d-orphan" in printed.out
    assert "site north is truncated, and lacks 1 of its enrolled devices" in printed.err


@pytest.mark.parametrize("cause", ["hub is down", "viewer", "site operator"])
async def test_commands_warn_of_an_incomplete_list_if_the_hub_cannot_be_asked(
    enrolled: JoinedHub,
    fleetfed: Shell,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    cause: str,
) -> None:
    operator = LOAD_CONFIG(Path("operator.toml"))
    if cause == "hub is down":
        operator = replace(operator, hub="https://127.0.0.1:1")
    else:
        role = "viewer" if cause == "viewer" else "operator --site north"
        await asyncio.to_thread(enrolled.run, f"keys issue vera --role {role}")
        operator = replace(operator, identity=Path("keys/identities/vera"))
    monkeypatch.setattr(OperatorConfig, "load", lambda _: operator)
    for line in ("fleet list", "fleet devices", "fleet show north"):
        assert await asyncio.to_thread(run, [*line.split(), "--json"]) == 0
        printed = capsys.readouterr()
        assert printed.err.count("warning: the list may be incomplete") == 1
        assert json.loads(printed.out)["incomplete"] in printed.err
        assert "d-blocked" not in printed.out
