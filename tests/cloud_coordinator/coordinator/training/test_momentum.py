"""The first step without an excluded device has nothing of that device's earlier updates."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import T0

from fleetfed.cloud_coordinator.coordinator.config import OptimizerConfig, OptimizerName
from fleetfed.cloud_coordinator.coordinator.training.optimizer_step import make_optimizer
from fleetfed.cloud_coordinator.coordinator.training.server_state import ServerState
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Command, Revocations


async def exclude(world: World, how: str) -> None:
    if how == "revoke":
        signer = world.fleet.signer("authority", Role.AUTHORITY, "_")
        listed = signer.sign(MessageKind.REVOCATIONS, Revocations(version=1, serials=(777,)), now=T0)
        assert not (await world.ask(Command.KEYS_REVOKE, revocations=listed.encode())).error
    else:
        assert not (await world.ask(Command(how), id="gone")).error


def had_momentum(world: World) -> bool:
    versions = world.coordinator.versions
    state = ServerState.decode(world.coordinator.context.blobs.get(versions.latest.state))
    return make_optimizer(
        "nesterov", world.config.optimizer, state, versions.card(versions.latest).parameters
    ).has_accelerated


async def restarts(directory: Path, events: dict[int, str], *, during_round: bool = False) -> list[int]:
    """Run six rounds with equal updates, and return those after the second whose step had no momentum."""
    rounds = plain_rounds(weight_cap=50, rounds=1)
    world = World(directory, autostart=False, rounds=rounds, optimizer=OptimizerConfig(name=OptimizerName.NESTEROV))
    north, plain = ScriptedGateway(world.fleet, "north", ["a", "b", "c"]), []
    for number in range(1, 7):
        await world.join(north)
        if number in events and not during_round:
            await exclude(world, events[number])
        await world.ask(Command.ROUND_START)
        if number in events and during_round:
            await exclude(world, events[number])
        await world.restart()
        await world.run_round(north, then_compare=False)
        await world.ask(Command.ROUND_ABORT)
        if number > 2 and not had_momentum(world):
            plain.append(number)
    await world.close()
    return plain


@pytest.mark.long
@pytest.mark.parametrize("how", [Command.FLEET_QUARANTINE, Command.FLEET_WITHDRAW, "revoke"])
async def test_momentum_restarts_once_after_an_exclusion(tmp_path: Path, how: str) -> None:
    assert await restarts(tmp_path, {4: how}) == [4]


@pytest.mark.long
async def test_exclusion_during_a_round_restarts_the_momentum_after_it(tmp_path: Path) -> None:
    assert await restarts(tmp_path, {4: Command.FLEET_QUARANTINE}, during_round=True) == [5]


@pytest.mark.long
async def test_end_of_a_quarantine_keeps_the_momentum(tmp_path: Path) -> None:
    assert await restarts(tmp_path, {1: Command.FLEET_QUARANTINE, 4: Command.FLEET_UNQUARANTINE}) == []
