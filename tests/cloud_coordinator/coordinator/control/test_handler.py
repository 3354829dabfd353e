"""Only operators may send commands, and each command is carried out once."""

from __future__ import annotations

import pytest
from fleetfed_testing.coordinator_harness import World, facts
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.control.states import State
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Command, Request
from fleetfed.shared.wire.topics import MemberKind, Verb
from tests.cloud_coordinator.coordinator.retained import state


@pytest.mark.long
async def test_replayed_command_is_executed_only_once(world: World, north: ScriptedGateway) -> None:
    signer = world.fleet.signer("op", Role.OPERATOR, "_")
    body = Request(command=Command.ROUND_START, arguments={"rounds": 2})
    message = signer.sign(MessageKind.REQUEST, body, now=world.clock.now, lifetime=60_000)
    first = await world.ask_again(message)
    await world.ask(Command.ROUND_ABORT)
    before = facts(world)
    assert await world.ask_again(message) == first
    await world.restart()
    assert await world.ask_again(message) == first
    assert facts(world) == before
    responses = world.topics.down(MemberKind.OPERATOR, "op", Verb.RESPONSE)
    packets = [payload for topic, payload, _ in world.sent.packets if topic == responses]
    assert packets[0] == packets[-1]
    assert north.name == "north"


@pytest.mark.long
async def test_replay_of_a_rejected_command_is_rejected_again(world: World, north: ScriptedGateway) -> None:
    del north
    signer = world.fleet.signer("op", Role.OPERATOR, "_")
    message = signer.sign(MessageKind.REQUEST, Request(command=Command.ROUND_ABORT), now=world.clock.now, lifetime=9000)
    first = await world.ask_again(message)
    assert first.error
    await world.ask(Command.ROUND_START)
    await world.restart()
    assert await world.ask_again(message) == first
    assert state(world) is State.COLLECTING


async def test_replay_after_expiry_gets_the_stored_response(world: World) -> None:
    signer = world.fleet.signer("op", Role.OPERATOR, "_")
    message = signer.sign(MessageKind.REQUEST, Request(command=Command.ROUND_START), now=world.clock.now, lifetime=5)
    first = await world.ask_again(message)
    world.clock.now += 10
    assert await world.ask_again(message) == first


async def test_expired_or_non_expiring_mutating_command_is_rejected(world: World) -> None:
    assert (await world.ask(Command.ROUND_START, lifetime=0)).error == "no_expiry"
    assert (await world.ask(Command.ROUND_STATUS, lifetime=0)).error == ""
    signer = world.fleet.signer("op", Role.OPERATOR, "_")
    old = signer.sign(MessageKind.REQUEST, Request(command=Command.ROUND_START), now=world.clock.now, lifetime=1)
    world.clock.now += 10
    # So an operator whose clock is behind learns the time, and can ask again.
    assert (await world.ask_again(old)).error == "clock"
    assert world.coordinator.context.rejected.snapshot() == {"expired": 1}
    assert state(world) is State.IDLE


async def test_command_from_a_gateway_is_rejected_as_wrong_role(world: World) -> None:
    signer = world.fleet.signer("north", Role.GATEWAY, "north")
    message = signer.sign(
        MessageKind.REQUEST, Request(command=Command.ROUND_START), now=world.clock.now, lifetime=60_000
    )
    await world.inbox.message(world.topics.up(MemberKind.OPERATOR, "north", Verb.REQUEST), message.encode())
    assert world.coordinator.context.rejected.snapshot() == {"wrong_role": 1}
    assert state(world) is State.IDLE
