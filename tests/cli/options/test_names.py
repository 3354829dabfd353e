"""Commands show and accept the names of devices, with a real hub."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

import pytest
from fleetfed_testing.command_line import Shell
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.enrollment import NOW, EnrollmentHarness
from fleetfed_testing.joined_hub import JoinedHub
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.world_client import WorldClient

from fleetfed.cli.app import run
from fleetfed.cli.options.names import delete_name, to_ids
from fleetfed.cli.round import print_rounds
from fleetfed.device.enrollment.config import EnrollmentConfig
from fleetfed.device.enrollment.enroll import accept_answer, first_request, renew
from fleetfed.sdk.client.control import OperatorConfig
from fleetfed.sdk.client.hub import Hub
from fleetfed.sdk.client.names import ask_names
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.errors import CommandFailedError, NoAnswerError
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.hub import DeleteName, ListNames
from fleetfed.shared.wire.messages import MemberState, MissingAnswer

OPERATOR = Path("operator.toml")
LOAD_CONFIG = OperatorConfig.load


def join(hub: JoinedHub, directory: str, options: str = "") -> dict[str, str]:
    return hub.run(f"join {hub.invite()} --dir {directory} {options}")["services"][0]


def revoked(hub: JoinedHub) -> list[str]:
    return [row["id"] for row in hub.run("members")["members"] if row["revoked"]]


def files_with(text: bytes) -> list[Path]:
    return [path for path in Path("hub").rglob("*") if path.is_file() and text in path.read_bytes()]


@pytest.mark.long
def test_a_device_joins_with_its_host_name_unless_that_is_withheld(
    hub: JoinedHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "till-17")
    named = join(hub, "a")
    assert named["name"] == "till-17"
    assert "name" not in join(hub, "b", "--hardware bedroom --no-name")
    assert {row["id"]: row["name"] for row in hub.run("members")["members"] if "name" in row} == {
        named["id"]: "till-17"
    }
    assert not files_with(b"bedroom")


@pytest.mark.long
def test_join_prints_the_name(hub: JoinedHub, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["join", hub.invite(), "--dir", "a", "--hardware", "till-17"]) == 0
    assert "Operators see this device as till-17." in capsys.readouterr().err


@pytest.mark.long
def test_a_renewal_neither_changes_a_name_nor_restores_a_deleted_one(hub: JoinedHub) -> None:
    device = join(hub, "a", "--hardware till-17")["id"]
    identity = Path("a/device/identity")
    replace(EnrollmentConfig.load(identity), name="till-18").save(identity)
    renew(identity, now=unix_ms())
    assert hub.enroller.names() == {device: "till-17"}
    assert delete_name(device, OPERATOR)
    renew(identity, now=unix_ms())
    assert not files_with(b"till-1")


@pytest.mark.long
def test_a_new_hub_learns_the_name_from_a_renewal(tmp_path: Path) -> None:
    fleet = EnrollmentHarness(tmp_path)
    config = EnrollmentConfig(url="https://hub", hardware="SN-1", name="till\x1b17")
    request = first_request(tmp_path / "a", fleet.token(), config=config, now=NOW)
    device = accept_answer(tmp_path / "a", fleet.enroller.answer(request, now=NOW)).certificate.id
    assert fleet.enroller.names() == {device: "till_17"}
    fleet.replace_hub()
    fleet.renew("a", now=NOW)
    assert fleet.enroller.names() == {device: "till_17"}
    fleet.enroller.close()


@pytest.mark.long
def test_ids_win_and_an_ambiguous_name_changes_nothing(hub: JoinedHub) -> None:
    first = join(hub, "a", "--hardware till-17")["id"]
    second = join(hub, "b", "--hardware TILL-17")["id"]
    impostor = join(hub, "c", "--hardware coordinator")["id"]
    error = hub.fails("revoke name:coordinator till-17")
    assert first in error
    assert second in error
    assert not revoked(hub)
    assert to_ids(["coordinator"], OPERATOR) == ("coordinator",)
    hub.run("revoke name:coordinator", 1)
    assert revoked(hub) == [impostor]


@pytest.mark.long
def test_a_viewer_gets_no_names(hub: JoinedHub) -> None:
    device = join(hub, "a", "--hardware till-17")["id"]
    hub.run("keys issue vera --role viewer")
    operator = OperatorConfig.load(OPERATOR)
    viewer = replace(operator, identity=next(Path("keys").rglob("vera")))
    assert ask_names(viewer) == {}
    for command in (ListNames(), DeleteName(id=device)):
        with pytest.raises(CommandFailedError, match="not an operator"):
            Hub(viewer).ask(command)
    assert ask_names(operator) == {device: "till-17"}


@pytest.fixture
def till(hub: JoinedHub, world: World, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> str:
    """The ID of a device that both the hub and the shell's coordinator know."""
    monkeypatch.setattr(OperatorConfig, "load", LOAD_CONFIG)
    device = join(hub, "a", "--hardware till-17")["id"]
    listed = DeviceSummary(id=device, site="north", state=MemberState.LOST)
    world.coordinator.fleet.update_devices("north", DeviceList(devices=(listed,)))
    return device


@pytest.mark.long
async def test_fleet_commands_use_a_name_until_the_withdrawal(till: str, shell: Shell) -> None:
    assert f"{till} is quarantined" in await shell("fleet quarantine till-17")
    for line in ("fleet devices --search TILL", "fleet quarantine", "fleet show north", "release list"):
        assert f"{till} (till-17)" in await shell(line)
    assert json.loads(await shell("fleet show till-17 --json"))["id"] == till
    assert f"{till} can participate" in await shell("fleet unquarantine till-17")
    await shell("fleet withdraw till-17 --no-revoke")
    assert not files_with(b"till-17")
    assert await asyncio.to_thread(run, ["fleet", "withdraw", "till-17"]) == 5
    assert "till-17" not in await shell("fleet quarantine")


async def test_ids_work_while_the_hub_is_down(till: str, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> NoReturn:
        raise NoAnswerError("the hub is down")

    monkeypatch.setattr(Hub, "ask", fail)
    for line in ("fleet devices", "fleet show north", f"fleet quarantine {till}"):
        assert till in await shell(line)
    with pytest.raises(NoAnswerError, match="cannot look up the name"):
        to_ids(["till-17"], OPERATOR)
    assert not delete_name(till, OPERATOR)


def test_round_watch_shows_the_name_alone_and_the_id_while_the_hub_is_down(
    hub: JoinedHub, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    device = join(hub, "a", "--hardware till-17")["id"]

    async def watch() -> None:
        world = World(tmp_path / "world", autostart=False)
        await world.join(ScriptedGateway(world.fleet, "north", ["a", "b", "c"]))
        opened = await world.ask("round.start", rounds=1)
        assert not opened.error
        fleet = world.coordinator.fleet
        missing = (MissingAnswer(member=device, site="north", until=1),)
        fleet.update_device_count("north", replace(fleet.device_counts["north"], round=1, expected=3, missing=missing))
        client = WorldClient(world)
        client.config = LOAD_CONFIG(OPERATOR)
        await print_rounds(client, until_idle=False)
        client.config = replace(client.config, hub="https://127.0.0.1:1")
        await print_rounds(client, until_idle=False)
        await world.close()

    asyncio.run(watch())
    printed = capsys.readouterr()
    with_hub, without_hub = printed.out.splitlines()
    assert "waiting for till-17, at most" in with_hub
    assert f"waiting for {device}, at most" in without_hub
    assert "names of devices are not available" in printed.err


@pytest.mark.long
def test_a_name_means_the_replacement_of_a_revoked_device(hub: JoinedHub) -> None:
    old = join(hub, "a", "--hardware till-17")["id"]
    hub.run("revoke till-17", 1)
    assert to_ids(["till-17"], OPERATOR) == (old,)
    new = join(hub, "b", "--hardware till-17")["id"]
    assert to_ids(["till-17"], OPERATOR) == (new,)
    hub.run("invite gateway --site south")
    assert hub.run("move till-17 --site south", 1)["moved"] == [new]
    assert to_ids(["till-17"], OPERATOR) == (new,)
    assert hub.run("revoke till-17", 1)["revoked"] == [new]
