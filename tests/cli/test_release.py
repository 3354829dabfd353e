"""`fleetfed release` against a coordinator."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from fleetfed_testing.command_line import Shell
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.small_models import small_model, with_output, write_model

from fleetfed.cli.app import run
from fleetfed.cli.options.control import ask
from fleetfed.shared.aggregate.meta import Comparison
from fleetfed.shared.control import commands
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.messages import Command, MemberState


async def test_promote_rollback_and_hold_commands_print_their_result(shell: Shell) -> None:
    assert "5% of devices, class=pi5" in await shell("release promote 1 --percent 5 --label class=pi5")
    assert "rolled back by an operator" in await shell("release rollback")
    assert json.loads(await shell("release hold --json"))["held"] is True
    assert "origin rollback parent 2" in await shell("model rollback 1")


async def test_list_shows_both_scores_and_the_decision_for_each_candidate(shell: Shell, world: World) -> None:
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    north.answers = {"comparison": Comparison(examples=10, candidate=0.8, release=0.9)}
    await world.ask(Command.ROUND_START, rounds=1)
    await world.run_round(north)
    listed = await shell("release list")
    for part in ("3 rejected", "0.8 0.9 (version 2)", "0.5 0.5 (version 1)", "passed the gate"):
        assert part in listed


@pytest.mark.long
async def test_a_hold_is_shown_until_it_is_lifted(shell: Shell) -> None:
    assert "Automatic releases are held" in await shell("release hold")
    assert "Automatic releases are held" in await shell("release list")
    assert "Automatic releases" not in await shell("release hold --off")


@pytest.mark.long
async def test_a_canary_release_for_one_site_is_promoted_to_all(shell: Shell, world: World) -> None:
    assert "site north" in await shell("release promote 1 --site north")
    recipient = DeviceSummary(id="d-1", site="north", state=MemberState.READY, release=1)
    world.coordinator.fleet.update_devices("north", DeviceList(devices=(recipient,)))
    latest = json.loads(await shell("release promote --json"))["releases"][0]
    assert (latest["version"], latest["fraction"], latest["sites"]) == (1, 1, [])


@pytest.mark.long_cases
@pytest.mark.usefixtures("shell")
@pytest.mark.parametrize(("label", "warned"), [("class=pi5", False), ("class=ip5", True)])
async def test_a_canary_release_for_no_device_causes_a_warning(
    capsys: pytest.CaptureFixture[str], label: str, warned: bool
) -> None:
    assert await asyncio.to_thread(run, ["release", "promote", "1", "--label", label]) == 0
    assert ("selects no connected device" in capsys.readouterr().err) is warned


@pytest.mark.usefixtures("shell")
async def test_publishing_warns_if_applications_lose_the_class_names(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    for seed, (names, warned) in enumerate([("abcde", False), ("abcde", False), ("", True), ("", False)], start=2):
        file = write_model(tmp_path / "next", seed)
        file.with_suffix(".card").write_bytes(with_output(small_model(seed)[1], class_names=tuple(names)).encode())
        assert await asyncio.to_thread(run, ["model", "publish", str(file)]) == 0
        assert ("repeat --class-name on `fleetfed model build`" in capsys.readouterr().err) is warned


async def test_a_rollout_counts_and_lists_devices_that_are_off(shell: Shell, world: World) -> None:
    ready = DeviceSummary(id="a", site="north", state=MemberState.READY, release=1, software="fleetfed-device 0.5.0")
    off = [
        DeviceSummary(
            id=f"d-{each:02}", site="south", state=MemberState.LOST, release=2, software="fleetfed-device 0.4.0"
        )
        for each in range(12)
    ]
    world.coordinator.fleet.update_devices("north", DeviceList(devices=(ready, *off)))
    assert "Version 1: received by 1 of 13" in await shell("release promote 1")
    canary = await shell("release promote 2 --site south")
    assert "Version 2: received by 12 of 12 devices. Version 1: received by 1 of 1 devices." in canary
    assert "no device matches" in await shell("fleet devices --behind")

    await shell("release rollback")
    listed = await shell("release list")
    assert "Version 1 has not reached: d-00 d-01" in listed
    assert "d-09 and 2 more" in listed
    for option in ("--behind", "--software 0.4.0", "--search SOU"):
        assert json.loads(await shell(f"fleet devices {option} --json"))["matched"] == 12
    assert "software: fleetfed-device 0.4.0 (12), fleetfed-device 0.5.0 (1)" in await shell("fleet devices")
    world.coordinator.fleet.update_devices("north", DeviceList(devices=(ready,), truncated=True))
    assert "Those are not counted" in await shell("release list")


@pytest.mark.parametrize(
    ("reason", "text"), [("x" * 1001, "1000"), ("x" * 70_000, "too long"), ("T\udcfcr", "not UTF-8")], ids=len
)
def test_unusable_reason_is_rejected_before_any_connection(tmp_path, reason: str, text: str) -> None:
    with pytest.raises(ConfigError, match=text) as raised:
        ask(tmp_path / "missing.toml", commands.RollBackRelease(reason=reason))
    assert "reason" in str(raised.value)
    assert len(str(raised.value)) < 200
