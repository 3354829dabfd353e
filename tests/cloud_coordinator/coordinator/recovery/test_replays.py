"""Covers a restore: it brings back neither an answered command nor a withdrawn permission."""

from __future__ import annotations

import pytest
from fleetfed_testing.coordinator_harness import World

from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup, write_backup
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Command, Outcome, Request, RoundEnd
from fleetfed.shared.wire.topics import Broadcast
from tests.cloud_coordinator.coordinator.control.test_json_requests import START, allow, send
from tests.cloud_coordinator.coordinator.recovery.restored import Start, returns


def back_up(world: World) -> None:
    write_backup(world.config, world.directory / "fleet.tar", now=world.clock.now)


async def restore(world: World, *, clock_error_ms: int = 0) -> None:
    await world.close()
    world.clock.now += 1000
    restore_backup(world.config, world.directory / "fleet.tar", now=world.clock.now + clock_error_ms)
    world.open()


@pytest.mark.long
async def test_command_from_before_a_restore_is_rejected_and_a_new_one_is_executed(start: Start) -> None:
    world = start("own")
    back_up(world)
    signer = world.fleet.signer("op", Role.OPERATOR, "_")
    command = signer.sign(
        MessageKind.REQUEST, Request(command=Command.ROUND_START), now=world.clock.now, lifetime=DAY_MS
    )
    assert not (await world.ask_again(command)).error
    await restore(world)
    before = world.state()
    assert (await world.ask_again(command)).error == "clock"
    assert world.state() is before
    assert not (await world.ask(Command.ROUND_START)).error


@pytest.mark.long
async def test_restore_with_a_clock_that_was_ahead_locks_no_operator_out(start: Start) -> None:
    world = start("own")
    back_up(world)
    await restore(world, clock_error_ms=DAY_MS)
    assert not (await world.ask(Command.ROUND_START)).error


@pytest.mark.long
async def test_withdrawn_json_permission_does_not_return_with_a_backup(start: Start) -> None:
    world = start("own")
    assert not await allow(world)
    back_up(world)
    assert not (await world.ask("json.deny", id="bot")).error
    await restore(world)
    assert (await send(world, START)).get("error") == "not_allowed"
    assert not await allow(world)
    assert (await send(world, START | {"id": "2"}))["ok"]


async def test_json_permission_ends_when_the_fleet_is_ahead_of_the_database(start: Start) -> None:
    world = start("own")
    assert not await allow(world)
    end = RoundEnd(round=99, plan=bytes(32), outcome=Outcome.ABORTED)
    signed = world.coordinator.context.signer.sign(MessageKind.ROUND_END, end, now=world.clock.now, round=99)
    await returns(world, Broadcast.PLAN, signed.encode())
    assert (await send(world, START)).get("error") == "not_allowed"
