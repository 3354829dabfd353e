"""Covers a fleet of processes whose coordinator is restored from an old backup."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.local_fleet import LocalFleet, running
from fleetfed_testing.waiting import eventually

from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID
from fleetfed.shared.wire.decisions import Decisions
from fleetfed.shared.wire.envelope import decode_message
from fleetfed.shared.wire.messages import Command

pytestmark = pytest.mark.slow

PRIVATE = {"privacy": {"mechanism": "coordinator", "noise_multiplier": 9.0, "participations": 9, "epsilon": 8.0}}


async def fleetfed(*words: object) -> str:
    command = (sys.executable, "-P", "-m", "fleetfed.cli", *map(str, words))
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    printed, _ = await process.communicate()
    assert process.returncode == 0, printed
    return printed.decode()


async def coordinator(fleet: LocalFleet, *words: object) -> Any:
    return json.loads(
        await fleetfed("coordinator", *words, "--json", "--config", fleet.directory.config(COORDINATOR_ID))
    )


async def lose_three_rounds(fleet: LocalFleet, file: Path, *, broker: bool) -> str:
    """Back up after round 1, and restore after round 4; return the SHA-256 of version 5."""
    await fleet.begin(1)
    await fleet.finished(1)
    await coordinator(fleet, "backup", file)
    await fleet.begin(3)
    await fleet.finished(4)
    latest = await fleet.held_by_all(5)
    await fleet.kill(COORDINATOR_ID)
    shutil.rmtree(fleet.directory.role(COORDINATOR_ID) / "state")
    if broker:
        await fleet.kill(BROKER_ID)
        fleet.forget_broker_state()
        await fleet.start_again(BROKER_ID)
    assert (await coordinator(fleet, "restore", file))["version"] == 2
    return latest


async def lose_gateway_and_broker(fleet: LocalFleet) -> None:
    """Restart both without their state, so that only devices have the latest model."""
    (gateway,) = (each.id for each in fleet.tree.gateways)
    for name in (gateway, BROKER_ID):
        await fleet.kill(name)
    shutil.rmtree(fleet.directory.role(gateway) / "state")
    fleet.forget_broker_state()
    for name in (BROKER_ID, gateway):
        await fleet.start_again(name)


async def continues(fleet: LocalFleet, latest: str) -> dict[str, Any]:
    """Expect that the fleet's file is version 6, and that round 5 commits; return its row."""
    await fleet.until(lambda status: (status.state, status.version, status.round) == ("paused", 6, 4))
    assert await fleet.held_by_all(6) == latest
    await fleet.begin(1)
    row = await fleet.finished(5)
    assert (row["outcome"], row["version"], row["contributors"]) == ("committed", 7, len(fleet.devices))
    return row


@pytest.mark.parametrize(
    ("rounds", "broker"), [({"mode": "plain"}, True), ({}, False), (PRIVATE, True)], ids=["plain", "masked", "private"]
)
async def test_restored_coordinator_continues_from_the_latest_model_of_the_fleet(
    tmp_path: Path, rounds: dict[str, Any], broker: bool
) -> None:
    plain = "mode" in rounds
    async with running(
        tmp_path / "fleet", devices=3, cohort=2, plain=plain, rounds=rounds, width=20_000 if plain else 12
    ) as fleet:
        latest = await lose_three_rounds(fleet, tmp_path / "fleet.tar", broker=broker)
        before = fleet.statuses[-1].history[-1]
        await fleet.start_again(COORDINATOR_ID)
        row = await continues(fleet, latest)
        assert "as version 6" in (await coordinator(fleet, "catch-up"))["steps"][-1]
        if "privacy" in rounds:
            assert row["epsilon"] > before["epsilon"]
            assert (await fleet.ask(Command.ROUND_STATUS))["privacy"]["rounds"] == 5


async def test_gateway_returns_the_decisions_that_the_database_and_the_broker_have_lost(tmp_path: Path) -> None:
    async with running(tmp_path / "fleet", devices=3, cohort=2, rounds={"start_when": 2}) as fleet:
        (gateway,) = (each.id for each in fleet.tree.gateways)
        copy = fleet.directory.role(gateway) / "state" / "decisions.bin"
        await fleet.begin(1)
        await fleet.finished(1)
        await coordinator(fleet, "backup", tmp_path / "fleet.tar")
        await fleet.ask(Command.RELEASE_HOLD)
        await fleet.ask(Command.TASK_ADD, name="camera")
        await fleet.ask(Command.FLEET_WITHDRAW, id="d-03")
        await eventually(lambda: copy.exists() and decode_message(Decisions, copy.read_bytes())[0].withdrawn)
        await fleet.kill(COORDINATOR_ID)
        await fleet.kill(BROKER_ID)
        fleet.forget_broker_state()
        shutil.rmtree(fleet.directory.role(COORDINATOR_ID) / "state")
        await fleet.start_again(BROKER_ID)
        await coordinator(fleet, "restore", tmp_path / "fleet.tar")
        await fleet.start_again(COORDINATOR_ID)
        await eventually(lambda: fleet.directory.status(COORDINATOR_ID).get("tasks") == ["camera"])
        assert (await fleet.ask(Command.RELEASE_LIST))["held"]
        await fleet.begin(1)
        assert (await fleet.finished(2))["contributors"] == 2


async def test_catch_up_recovers_trust_metadata_and_revocations(tmp_path: Path) -> None:
    async with running(tmp_path / "fleet", devices=3, cohort=2, rounds={"start_when": 2}, without=["d-03"]) as fleet:
        fleet.tree = type(fleet.tree)(gateways=fleet.tree.gateways, devices=fleet.tree.devices[:2])
        state, keys = fleet.directory.role(COORDINATOR_ID) / "state", ("--keys", fleet.directory.keys)
        await fleet.ask(Command.ROUND_STATUS)
        await coordinator(fleet, "backup", tmp_path / "fleet.tar")
        operator = ("--config", fleet.directory.path / "operator.toml")
        await fleetfed("keys", "renew-metadata", "targets", *keys)
        await fleetfed("keys", "publish", *keys, *operator)
        await fleetfed("revoke", "d-03", *keys, *operator)
        versions = (await fleet.ask(Command.ROUND_STATUS))["trust"]["versions"]
        await fleet.begin(1)
        await fleet.finished(1)
        await fleet.held_by_all(2)
        await fleet.kill(COORDINATOR_ID)
        await fleet.kill(BROKER_ID)
        fleet.forget_broker_state()
        shutil.rmtree(state)
        await fleet.start_again(BROKER_ID)
        await coordinator(fleet, "restore", tmp_path / "fleet.tar")
        result = await coordinator(fleet, "catch-up", "--wait", 120)
        assert (result["version"], result["round"]) == (3, 1)
        assert any("revocation list" in step for step in result["steps"])
        assert fleet.directory.status(COORDINATOR_ID)["trust"]["versions"]["targets"] == versions["targets"] > 1
        await fleet.start_again(COORDINATOR_ID)
        await fleet.begin(1)
        assert (await fleet.finished(2))["outcome"] == "committed"


async def test_catch_up_accepts_a_model_file_copied_from_a_device(tmp_path: Path) -> None:
    async with running(tmp_path / "fleet", devices=2, cohort=2) as fleet:
        latest = await lose_three_rounds(fleet, tmp_path / "fleet.tar", broker=False)
        await lose_gateway_and_broker(fleet)
        file = fleet.directory.role("d-01") / "state" / "models" / f"{latest}.tflite"
        await coordinator(fleet, "catch-up", "--version", 5, "--round", 4, "--model", file, "--wait", 120)
        await fleet.start_again(COORDINATOR_ID)
        await continues(fleet, latest)


async def test_devices_with_a_step_limit_revert_to_the_model_of_the_backup(tmp_path: Path) -> None:
    # Every round takes the largest step that is allowed.
    async with running(tmp_path / "fleet", devices=2, cohort=2, policy={"largest_step": 1e-3}) as fleet:
        await lose_three_rounds(fleet, tmp_path / "fleet.tar", broker=False)
        await lose_gateway_and_broker(fleet)
        await coordinator(fleet, "catch-up", "--version", 5, "--round", 4, "--wait", 120)
        await fleet.start_again(COORDINATOR_ID)
        await fleet.held_by_all(8)
