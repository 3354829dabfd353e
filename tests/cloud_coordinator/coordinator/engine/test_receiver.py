"""Attacks on a round, by name: each is rejected with its own reason and changes nothing that is stored."""

from __future__ import annotations

import os
import random
from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import facts
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.engine import receiver
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.node.member_limits import MAX_BURST_MESSAGES
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.chunks import inquiry, split
from fleetfed.shared.wire.envelope import MAX_BODY_BYTES_BY_KIND, Digest, MessageKind
from fleetfed.shared.wire.messages import Command, MemberState, Presence
from fleetfed.shared.wire.topics import MemberKind, Verb
from tests.cloud_coordinator.coordinator.plain_round import Open


def with_header(message: SignedMessage, **changes: Any) -> SignedMessage:
    return SignedMessage(replace(message.header, **changes), message.body)


async def test_a_second_different_proposal_is_a_conflict(round_: Open) -> None:
    await round_.propose(round_.north)
    await round_.rejected(round_.north, Verb.PROPOSE, round_.proposal(round_.north, []), RejectReason.CONFLICT)


async def test_a_proposal_for_another_plan_is_rejected(round_: Open) -> None:
    other = round_.north.propose(round_.plan, Digest(b"p" * 32), [])
    await round_.rejected(round_.north, Verb.PROPOSE, other, RejectReason.WRONG_PLAN)


async def test_a_proposal_for_another_round_is_rejected(round_: Open) -> None:
    other = round_.north.propose(replace(round_.plan, round=9), round_.hash, [])
    await round_.rejected(round_.north, Verb.PROPOSE, other, RejectReason.WRONG_ROUND)
    before = round_.north.propose(replace(round_.plan, round=0), round_.hash, [])
    await round_.rejected(round_.north, Verb.PROPOSE, before, RejectReason.LATE)


async def test_a_proposal_on_another_gateways_topic_is_rejected(round_: Open) -> None:
    await round_.rejected(
        round_.south, Verb.PROPOSE, round_.proposal(round_.north), RejectReason.WRONG_SENDER, forged=True
    )


async def test_a_proposal_with_a_forged_signature_is_rejected(round_: Open) -> None:
    message = with_header(round_.proposal(round_.north), signature=bytes(64))
    await round_.rejected(round_.north, Verb.PROPOSE, message, RejectReason.BAD_SIGNATURE, forged=True)


async def test_proposal_with_a_tampered_body_is_rejected(round_: Open) -> None:
    message = round_.proposal(round_.north)
    changed = SignedMessage(message.header, message.body[:-1] + bytes([message.body[-1] ^ 1]))
    await round_.rejected(round_.north, Verb.PROPOSE, changed, RejectReason.BODY_MISMATCH)


async def test_a_reveal_without_a_commit_is_rejected(round_: Open) -> None:
    await round_.propose(round_.south)
    commit, commit_hash, _ = round_.world.commits("south")[0]
    round_.north.updates |= round_.south.updates
    foreign = round_.north.reveal(round_.plan, round_.ring, commit, commit_hash)
    await round_.rejected(round_.north, Verb.REVEAL, foreign, RejectReason.NOT_PROPOSED)


async def test_a_reveal_of_another_commit_is_rejected(round_: Open) -> None:
    await round_.propose(round_.north)
    message = round_.reveal(round_.north, commit=b"c" * 32)
    await round_.rejected(round_.north, Verb.REVEAL, message, RejectReason.NOT_PROPOSED)


@pytest.mark.long
async def test_reveal_with_the_wrong_member_count_is_rejected(round_: Open) -> None:
    await round_.propose(round_.north)
    await round_.rejected(round_.north, Verb.REVEAL, round_.reveal(round_.north, count=2), RejectReason.OUT_OF_RANGE)


async def test_a_reveal_too_large_for_its_plan_is_rejected_by_its_header(round_: Open) -> None:
    await round_.propose(round_.north)
    message = round_.reveal(round_.north, words=os.urandom(200_000))
    before = facts(round_.world)
    await round_.world.hear("north", Verb.REVEAL, split(message.id, message.encode())[0])
    assert facts(round_.world) == before
    assert round_.world.receipts("north")[-1].reason is RejectReason.TOO_LARGE


@pytest.mark.parametrize("verb", [Verb.PROPOSE, Verb.REVEAL])
@pytest.mark.long
async def test_oversized_compressed_body_is_rejected_without_reserving_memory(round_: Open, verb: Verb) -> None:
    """A header may promise half a gigabyte as sent that is ten bytes once decompressed."""
    await round_.propose(round_.north)
    kind = MessageKind.PROPOSE if verb is Verb.PROPOSE else MessageKind.REVEAL
    huge = bytes(MAX_BODY_BYTES_BY_KIND[MessageKind.PROPOSE])
    message = round_.north.signer.sign_raw(
        kind, huge, raw_size=10, compressed=True, now=round_.plan.opened, round=round_.plan.round
    )
    await round_.world.hear("north", verb, split(message.id, message.encode())[0])
    assert round_.world.inbox._reassemblers[verb].reserved == 0
    assert round_.world.receipts("north")[-1].reason is RejectReason.TOO_LARGE


@pytest.mark.parametrize("payload", [b"", b"x", random.Random(1).randbytes(40), b"FFC1" + bytes(60)])
@pytest.mark.parametrize("verb", [Verb.PROPOSE, Verb.REVEAL, Verb.DEVICE_COUNT, Verb.STATE, Verb.NEED])
@pytest.mark.long
async def test_garbage_payload_leaves_coordinator_state_unchanged(round_: Open, verb: Verb, payload: bytes) -> None:
    if verb is Verb.STATE and not payload:
        return
    before = facts(round_.world)
    await round_.world.hear("north", verb, payload)
    assert facts(round_.world) == before


async def test_a_device_count_of_another_site_or_gateway_is_rejected(round_: Open) -> None:
    world = round_.world
    await world.hear("north", Verb.DEVICE_COUNT, round_.north.device_count(site="south", ready=99))
    await world.hear("south", Verb.DEVICE_COUNT, round_.north.device_count(ready=99))
    assert world.coordinator.machine.fleet.devices == 5
    assert world.coordinator.context.rejected.snapshot() == {"wrong_sender": 1, "wrong_site": 1}


async def test_round_number_beyond_int64_is_rejected(round_: Open) -> None:
    for number in (2**63, 2**64 - 1):
        other = round_.north.propose(replace(round_.plan, round=number), round_.hash, [])
        await round_.rejected(round_.north, Verb.PROPOSE, other, RejectReason.WRONG_ROUND)


async def test_out_of_range_counts_are_rejected_and_large_totals_capped(round_: Open) -> None:
    for claim in (2**64 - 1, -1):
        impossible = round_.proposal(round_.north, declined={"busy": claim})
        await round_.rejected(round_.north, Verb.PROPOSE, impossible, RejectReason.OUT_OF_RANGE)
    for gateway in (round_.north, round_.south):
        large = round_.proposal(gateway, declined={"busy": limits.MAX_REPORTED_COUNT})
        await round_.world.deliver(gateway.name, Verb.PROPOSE, large)
    for gateway in (round_.north, round_.south):
        await round_.world.deliver(gateway.name, Verb.REVEAL, round_.reveal(gateway))
    assert round_.world.end().version == 2
    report = round_.world.store.rounds(limit=2)[-1].report
    assert report["declined"] == {"busy": limits.MAX_REPORTED_COUNT}
    assert report["expected"] == limits.MAX_REPORTED_COUNT


async def test_huge_device_counts_do_not_break_the_status(round_: Open) -> None:
    for gateway in (round_.north, round_.south):
        impossible = gateway.device_count(ready=2**63, answered=2**63, round=1)
        await round_.world.hear(gateway.name, Verb.DEVICE_COUNT, impossible)
        large = gateway.device_count(ready=limits.MAX_REPORTED_COUNT, answered=limits.MAX_REPORTED_COUNT, round=1)
        await round_.world.hear(gateway.name, Verb.DEVICE_COUNT, large)
    await round_.world.pass_time(1_000)
    assert round_.world.coordinator.context.rejected.snapshot() == {"out_of_range": 2}
    assert round_.world.coordinator.status.current().accepted == limits.MAX_REPORTED_COUNT


async def test_proposal_decompression_bomb_is_rejected(round_: Open) -> None:
    bomb = round_.north.signer.sign(MessageKind.PROPOSE, bytes(10_000_000), now=round_.plan.opened, round=1)
    assert len(bomb.body) < 10_000
    await round_.rejected(round_.north, Verb.PROPOSE, bomb, RejectReason.TOO_LARGE)


@pytest.mark.long
async def test_flooding_gateway_is_rejected_and_the_round_continues(round_: Open) -> None:
    world, south = round_.world, codec.encode(Presence(state=MemberState.READY, session=7))
    for _ in range(3 * MAX_BURST_MESSAGES):
        await world.hear("south", Verb.STATE, south)
    assert world.coordinator.context.rejected.snapshot()["overloaded"] >= 2 * MAX_BURST_MESSAGES - 2
    assert "south" not in world.coordinator.fleet.summary().gateways
    assert (await round_.propose(round_.north)).members


# --- While the workers are busy ---------------------------------------------------------------------------------------


async def test_operators_are_answered_while_a_proposal_is_verified(round_: Open) -> None:
    world = round_.world
    async with world.busy_workers():
        await world.deliver("north", Verb.PROPOSE, round_.proposal(round_.north))
        assert not (await world.ask(Command.ROUND_STATUS)).error
        assert not world.commits("north")
    assert len(world.commits("north")) == 1


async def test_a_gateway_is_not_asked_for_a_body_that_is_being_verified(round_: Open) -> None:
    world, proposal = round_.world, round_.proposal(round_.north)
    async with world.busy_workers():
        await world.deliver("north", Verb.PROPOSE, proposal)
        await world.hear("north", Verb.PROPOSE, inquiry(proposal.encode()))
    await world.hear("north", Verb.PROPOSE, inquiry(proposal.encode()))
    assert not world.receipts("north")
    first, again = world.commits("north")
    assert first == again


@pytest.mark.long
async def test_a_gateway_that_stops_after_its_proposal_is_still_awaited(round_: Open) -> None:
    world = round_.world
    async with world.busy_workers():
        await world.deliver("north", Verb.PROPOSE, round_.proposal(round_.north))
        for gateway in (round_.north, round_.south):
            await world.hear(gateway.name, Verb.STATE, gateway.presence(MemberState.DISCONNECTED))
    assert world.coordinator.machine.awaited == {"north"}
    assert world.coordinator.fleet.state("north") is MemberState.DISCONNECTED


async def test_proposal_is_rejected_as_overloaded_if_worker_queue_is_full(
    round_: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = round_.world
    monkeypatch.setattr(receiver, "_MAX_BUFFERED_BYTES", 100)
    async with world.busy_workers():
        for gateway in (round_.north, round_.south):
            await world.deliver(gateway.name, Verb.PROPOSE, round_.proposal(gateway))
    assert [receipt.reason for receipt in world.receipts("south")] == [RejectReason.OVERLOADED]
    assert (await round_.propose(round_.south)).members


async def test_stop_discards_queued_proposals(round_: Open) -> None:
    world = round_.world
    before = facts(world)
    async with world.busy_workers():
        await world.deliver("north", Verb.PROPOSE, round_.proposal(round_.north))
        world.inbox.stop()
        await world.deliver("south", Verb.PROPOSE, round_.proposal(round_.south))
    assert facts(world) == before


@pytest.mark.long_cases
@pytest.mark.parametrize("latest", [1, 3000])
async def test_long_device_lists_are_deferred_and_the_latest_is_applied(round_: Open, latest: int) -> None:
    world = round_.world
    for topic, gateway, devices in (("north", "north", 2000), ("north", "north", latest), ("south", "north", 2000)):
        listed = ScriptedGateway(world.fleet, gateway, [f"d{i}" for i in range(devices)]).listed(now=world.clock.now)
        await world.inbox.message(world.topics.up(MemberKind.GATEWAY, topic, Verb.DEVICES), listed)
    assert len(world.coordinator.fleet.lists["north"].devices) <= 3
    await world.settle()
    assert len(world.coordinator.fleet.lists["north"].devices) == latest
    assert world.coordinator.context.rejected.snapshot() == {"wrong_sender": 1}


@pytest.mark.long_cases
@pytest.mark.parametrize("earlier", [3, 1900])
async def test_redelivered_device_list_does_not_displace_a_deferred_later_one(round_: Open, earlier: int) -> None:
    world = round_.world
    old, new = (
        ScriptedGateway(world.fleet, "north", [f"d{i}" for i in range(devices)]).listed(now=world.clock.now)
        for devices in (earlier, 2000)
    )
    for listed in (new, old):
        await world.inbox.message(world.topics.up(MemberKind.GATEWAY, "north", Verb.DEVICES), listed)
    await world.settle()
    assert len(world.coordinator.fleet.lists["north"].devices) == 2000
    assert world.coordinator.context.rejected.snapshot() == {"replayed": 1}


@pytest.mark.long
async def test_long_device_lists_in_reverse_order_are_deferred_and_only_one_is_read(round_: Open) -> None:
    world = round_.world
    before = world.coordinator.fleet.lists.get("north")
    lists = [
        ScriptedGateway(world.fleet, "north", [f"d{i}" for i in range(devices)]).listed(now=world.clock.now)
        for devices in range(1996, 2001)
    ]
    for listed in reversed(lists):
        await world.inbox.message(world.topics.up(MemberKind.GATEWAY, "north", Verb.DEVICES), listed)
    assert world.coordinator.fleet.lists.get("north") is before
    await world.settle()
    assert len(world.coordinator.fleet.lists["north"].devices) == 2000
    assert world.coordinator.context.rejected.snapshot() == {"replayed": 4}


@pytest.mark.long_cases
@pytest.mark.parametrize("devices", [1, 1900])
@pytest.mark.parametrize("signer", ["north", "south"])
async def test_forged_device_list_does_not_displace_a_deferred_one(round_: Open, signer: str, devices: int) -> None:
    world = round_.world
    real = ScriptedGateway(world.fleet, "north", [f"d{i}" for i in range(2000)]).listed(now=world.clock.now)
    forged = ScriptedGateway(world.fleet, signer, [f"d{i}" for i in range(devices)]).listed(now=world.clock.now)
    if signer == "north":
        forged = forged[:-1] + bytes([forged[-1] ^ 1])
    for listed in (real, forged):
        await world.inbox.message(world.topics.up(MemberKind.GATEWAY, "north", Verb.DEVICES), listed)
    await world.settle()
    assert len(world.coordinator.fleet.lists["north"].devices) == 2000
    assert sum(world.coordinator.context.rejected.snapshot().values()) == 1
