"""Rounds wait for a helper with a valid key, and ask it until it answers."""

from __future__ import annotations

import gc
from typing import Any

import pytest
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.scripted_helper import ScriptedHelper
from fleetfed_testing.signed_fleet import opened

from fleetfed.cloud_coordinator.coordinator.secure.unmask import RevealedSum
from fleetfed.shared.control.states import State
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.masking import SealKey
from fleetfed.shared.wire.messages import Command, MemberState, Mode, Outcome
from fleetfed.shared.wire.topics import MemberKind, Verb
from tests.cloud_coordinator.coordinator.secure.rounds import DEVICES, secure_settings

# --- The helper -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("bucket", [0, 3])
async def test_with_a_helper_its_masks_are_taken_away_too(worlds: Any, bucket: int) -> None:
    plain = worlds(rounds=secure_settings(mode=Mode.PLAIN, rounds=1))
    flat = ScriptedGateway(plain.fleet, "g", DEVICES)
    await plain.join(flat)
    await plain.run_round(flat)
    world = worlds(rounds=secure_settings(seed_holders=2, rounds=1, bucket=bucket))
    helper = ScriptedHelper(world.fleet)
    top = ScriptedGateway(world.fleet, "top", DEVICES[:6], below={"a-west": DEVICES[6:]})
    await helper.join(world)
    await world.join(top)
    assert opened(world.plan()[0].secure.helper, SealKey).seal_key == helper.seal.public
    await world.run_round(top)
    assert world.receipts("top") == []
    await helper.answer_all(world)
    assert world.receipts("top")[-1].reason is None
    assert world.store.versions(limit=1)[0].sha256 == plain.store.versions(limit=1)[0].sha256


async def test_rounds_wait_for_a_helper_with_a_key(worlds: Any) -> None:
    world = worlds(rounds=secure_settings(seed_holders=2))
    helper = ScriptedHelper(world.fleet)
    await world.join(ScriptedGateway(world.fleet, "g", DEVICES))
    await world.pass_time(60_000)
    assert world.state() is State.WAITING
    status = await world.ask(Command.ROUND_STATUS)
    assert "fleetfed-helper run" in status.result["waiting_for"]
    await helper.join(world)
    await world.pass_time(1_000)
    assert world.state() is State.COLLECTING
    assert (await world.ask(Command.ROUND_STATUS)).result["waiting_for"] == ""


async def test_a_key_that_ends_before_the_round_would_opens_none_until_a_fresh_one_comes(worlds: Any) -> None:
    world = worlds(rounds=secure_settings(seed_holders=2))
    helper = ScriptedHelper(world.fleet)
    await helper.join(world)
    await helper.hear(world, Verb.KEY, helper.key(now=world.clock.now + 1, lifetime=60_000))
    await world.join(ScriptedGateway(world.fleet, "g", DEVICES))
    await world.pass_time(10_000)
    assert world.state() is State.WAITING
    assert world.store.rounds(limit=5) == []
    assert "helper" in world.coordinator.machine.run.problem
    await helper.hear(world, Verb.KEY, helper.key(now=world.clock.now))
    await world.pass_time(61_000)
    assert world.state() is State.COLLECTING
    assert world.coordinator.machine.last_round == 1
    assert world.coordinator.machine.run.problem == ""


async def test_the_helper_is_asked_again_until_it_answers_and_at_once_when_it_comes_back(worlds: Any) -> None:
    world = worlds(rounds=secure_settings(seed_holders=2))
    helper = ScriptedHelper(world.fleet)
    gateway = ScriptedGateway(world.fleet, "g", DEVICES)
    await helper.join(world)
    await world.join(gateway)
    await world.run_round(gateway)
    assert len(helper.asked(world)) == 1
    await world.pass_time(10_000)
    assert len(helper.asked(world)) == 3
    await helper.join(world, session=2)
    assert len(helper.asked(world)) == 4
    assert len({header.hash for _, header in helper.asked(world)}) == 1
    await helper.answer_all(world)
    await world.pass_time(100)
    assert world.manifest().version == 2
    assert world.coordinator.helpers.next_deadline() is None


def half_unmasked_sums() -> int:
    gc.collect()
    return sum(isinstance(each, RevealedSum) for each in gc.get_objects())


async def test_a_round_ends_at_its_time_although_the_helper_never_answers(worlds: Any) -> None:
    before = half_unmasked_sums()
    world = worlds(rounds=secure_settings(seed_holders=2))
    helper = ScriptedHelper(world.fleet)
    gateway = ScriptedGateway(world.fleet, "g", DEVICES)
    await helper.join(world)
    await world.join(gateway)
    await world.run_round(gateway)
    await helper.hear(world, Verb.STATE, b"")
    assert half_unmasked_sums() == before + 1
    await world.pass_time(900_000)
    assert world.end().outcome is Outcome.ABORTED
    assert half_unmasked_sums() == before
    late = helper.answer(world, helper.asked(world)[0][0])
    await helper.say(world, late)
    assert world.coordinator.rejected.snapshot()[RejectReason.LATE] == 1


async def test_after_a_restart_the_helper_is_asked_again_and_its_first_answer_serves(worlds: Any) -> None:
    world = worlds(rounds=secure_settings(seed_holders=2))
    helper = ScriptedHelper(world.fleet)
    gateway = ScriptedGateway(world.fleet, "g", DEVICES)
    await helper.join(world)
    await world.join(gateway)
    await world.run_round(gateway)
    request, _ = helper.asked(world)[0]
    answer = helper.answer(world, request)
    await world.restart()
    await helper.say(world, answer)
    assert world.store.latest_version().version == 1
    plan, _, ring = world.plan()
    commit, commit_hash, _ = world.commits("g")[-1]
    await world.deliver("g", Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
    again, _ = helper.asked(world)[-1]
    assert again == request
    await helper.say(world, answer)
    assert world.store.latest_version().version == 2
    await helper.join(world, MemberState.READY, session=3)


async def test_a_repeated_reveal_that_the_helpers_masks_overtake_is_answered_again(worlds: Any) -> None:
    world = worlds(rounds=secure_settings(seed_holders=2))
    helper = ScriptedHelper(world.fleet)
    gateway, slow = ScriptedGateway(world.fleet, "g", DEVICES[:6]), ScriptedGateway(world.fleet, "slow", DEVICES[6:])
    await helper.join(world)
    await world.join(gateway, slow)
    plan, plan_hash, ring = world.plan()
    headers = [update.message.header.encode() for update in gateway.train(plan, plan_hash, ring)]
    await world.deliver("g", Verb.PROPOSE, gateway.propose(plan, plan_hash, headers, longest=gateway.longest))
    commit, commit_hash, _ = world.commits("g")[-1]
    reveal = gateway.reveal(plan, ring, commit, commit_hash)
    await world.deliver("g", Verb.REVEAL, reveal)
    answer = helper.answer(world, helper.asked(world)[0][0])
    # The copy is handled in a task of its own, which starts only after the masks.
    for frame in split(reveal.id, reveal.encode()):
        await world.inbox.message(world.topics.up(MemberKind.GATEWAY, "g", Verb.REVEAL), frame)
    await helper.say(world, answer)
    assert [receipt.reason for receipt in world.receipts("g")] == [None, None]
