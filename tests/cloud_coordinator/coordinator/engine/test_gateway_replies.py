"""A repeated message gets the stored answer."""

from __future__ import annotations

from fleetfed_testing.coordinator_harness import facts

from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.topics import MemberKind, Verb
from tests.cloud_coordinator.coordinator.plain_round import Open


async def test_the_same_proposal_again_gets_the_stored_commit(round_: Open) -> None:
    proposal = round_.proposal(round_.north)
    for _ in range(2):
        await round_.world.deliver("north", Verb.PROPOSE, proposal)
    first, second = round_.world.commits("north")
    assert first == second
    assert len(first[0].members) == 3 * 16


async def test_the_same_reveal_again_gets_the_stored_receipt(round_: Open) -> None:
    await round_.propose(round_.north)
    await round_.propose(round_.south)
    message = round_.reveal(round_.north)
    for _ in range(2):
        await round_.world.deliver("north", Verb.REVEAL, message)
    topic = round_.world.topics.down(MemberKind.GATEWAY, "north", Verb.RECEIPT)
    stored = [payload for sent, payload, _ in round_.world.sent.packets if sent == topic]
    assert len(stored) == 2
    assert stored[0] == stored[1]
    await round_.rejected(round_.north, Verb.REVEAL, round_.reveal(round_.north), RejectReason.CONFLICT)


async def test_a_repeated_message_of_a_finished_round_gets_its_first_answer(round_: Open) -> None:
    proposal = round_.proposal(round_.north)
    await round_.world.deliver("north", Verb.PROPOSE, proposal)
    await round_.propose(round_.south)
    reveal = round_.reveal(round_.north)
    await round_.world.deliver("north", Verb.REVEAL, reveal)
    await round_.world.deliver("south", Verb.REVEAL, round_.reveal(round_.south))
    assert round_.world.manifest().version == 2
    before = facts(round_.world)
    await round_.world.deliver("north", Verb.PROPOSE, proposal)
    await round_.world.deliver("north", Verb.REVEAL, reveal)
    assert facts(round_.world) == before
    assert len({message for _, _, message in round_.world.commits("north")}) == 1
    assert [receipt.reason for receipt in round_.world.receipts("north")] == [None, None]
    late = round_.proposal(round_.north, [])
    await round_.rejected(round_.north, Verb.PROPOSE, late, RejectReason.LATE)


async def test_reconnecting_gateway_is_resent_its_commit_until_it_reveals(round_: Open) -> None:
    world, north = round_.world, round_.north
    await round_.propose(north)
    await world.hear("north", Verb.STATE, north.presence(session=2))
    assert len(world.commits("north")) == 2
    await world.deliver("north", Verb.REVEAL, round_.reveal(north))
    await world.hear("north", Verb.STATE, north.presence(session=3))
    assert len(world.commits("north")) == 2
