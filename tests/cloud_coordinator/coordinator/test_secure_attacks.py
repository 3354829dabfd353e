"""Covers attacks on the messages of masked rounds.

Each is rejected with its own reason, counted, and leaves the stored facts as they were.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.open_round import NORTH, SOUTH, members, reasons
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import Mode, Revocations
from fleetfed.shared.wire.topics import Verb

# --- A proposal for what is committed already -------------------------------------------------------------------------


@pytest.mark.long
async def test_different_proposal_after_the_commit_is_rejected_as_conflict(opened: Any) -> None:
    round_ = await opened()
    await round_.propose(round_.north)
    fewer = round_.north.propose(round_.plan, round_.hash, round_.headers(*NORTH[1:]))
    await round_.rejected(round_.north, Verb.PROPOSE, fewer, RejectReason.CONFLICT)


async def test_repeated_proposal_gets_an_identical_commit_after_restart(opened: Any) -> None:
    round_ = await opened()
    proposal = round_.north.propose(round_.plan, round_.hash, round_.headers(*NORTH))
    await round_.world.deliver("north", Verb.PROPOSE, proposal)
    await round_.world.restart()
    await round_.world.deliver("north", Verb.PROPOSE, proposal)
    assert len({message for _, _, message in round_.world.commits("north")}) == 1


# --- Too few, or too few who answer for them --------------------------------------------------------------------------


@pytest.mark.long
async def test_cohort_below_the_minimum_is_not_committed(opened: Any) -> None:
    round_ = await opened()
    commit = await round_.propose(round_.north, round_.headers("n0", "n1"))
    assert reasons(commit) == {"below_minimum": 2}
    assert not commit.members


async def test_cohort_with_too_few_owners_is_not_committed(opened: Any) -> None:
    round_ = await opened(owners=dict.fromkeys(NORTH, "acme"), minimum_owners=2)
    commit = await round_.propose(round_.north, round_.headers(*NORTH[:3]))
    assert reasons(commit) == {"below_owners": 3}


@pytest.mark.long
async def test_devices_without_an_owner_count_as_one_owner(opened: Any) -> None:
    round_ = await opened(minimum_owners=2)
    assert reasons(await round_.propose(round_.north)) == {"below_owners": 10}


@pytest.mark.long
async def test_cohort_with_exactly_minimum_owners_is_committed(opened: Any) -> None:
    round_ = await opened(owners={"n0": "acme"}, minimum_owners=2)
    assert members(await round_.propose(round_.north)) == 10


async def test_cohort_below_the_minimum_after_exclusions_is_not_committed(opened: Any) -> None:
    round_ = await opened(minimum_cohort=4)
    headers = [*round_.headers("s0", "s1", "s2"), round_.update("s3", change=spoiled).message.header.encode()]
    assert reasons(await round_.propose(round_.south, headers)) == {"bad_box": 1, "below_minimum": 3}


@pytest.mark.long
async def test_proposal_with_too_many_exclusions_is_not_committed(opened: Any) -> None:
    round_ = await opened()
    bad = [round_.update(device, change=spoiled).message.header.encode() for device in NORTH[:3]]
    commit = await round_.propose(round_.north, bad + round_.headers(*NORTH[3:]))
    assert reasons(commit) == {"bad_box": 3, "too_many_excluded": 7}


@pytest.mark.long_cases
@pytest.mark.parametrize("strikes", [0, 3])
async def test_devices_with_invalid_seals_are_quarantined_after_one_round(opened: Any, strikes: int) -> None:
    """Three that may not be left out would keep the other seven from ever being added up."""
    round_ = await opened(quarantine_strikes=strikes)
    bad = [round_.update(device, change=spoiled).message.header.encode() for device in NORTH[:3]]
    forged = replace(round_.update("n9", change=spoiled).message.header, signature=bytes(64)).encode()
    commit = await round_.propose(round_.north, [*bad, forged, *round_.headers(*NORTH[3:])])
    assert reasons(commit) == {"bad_box": 3, "bad_signature": 1, "too_many_excluded": 7}
    await round_.world.pass_time(round_.plan.expires - round_.world.clock.now)
    await round_.world.pass_time(60_000)
    plan = round_.world.plan()[0]
    assert (plan.round, round_.world.quarantined()) == (2, {"n0", "n1", "n2"} if strikes else set())


@pytest.mark.long
async def test_proposal_with_two_exclusions_is_committed(opened: Any) -> None:
    round_ = await opened()
    bad = [round_.update(device, change=spoiled).message.header.encode() for device in NORTH[:2]]
    commit = await round_.propose(round_.north, bad + round_.headers(*NORTH[2:]))
    assert (members(commit), reasons(commit)) == (8, {"bad_box": 2})


async def test_minimum_cohort_applies_to_each_site_separately(opened: Any) -> None:
    round_ = await opened()
    world = round_.world
    both = ScriptedGateway(world.fleet, "north", NORTH[:4], below={"west": ["w0", "w1"]})
    headers = [both.update(d, round_.plan, round_.hash, round_.ring).message.header.encode() for d in both.devices]
    commit = await round_.propose(both, headers)
    assert (members(commit), reasons(commit)) == (4, {"below_minimum": 2})


@pytest.mark.long
async def test_forged_headers_do_not_count_toward_the_exclusion_limit(opened: Any) -> None:
    round_ = await opened()
    junk = []
    for device in NORTH[:4]:
        header = round_.update(device).message.header
        junk.append(replace(header, signature=bytes(64)).encode())
    commit = await round_.propose(round_.north, round_.headers(*NORTH) + junk)
    assert (members(commit), reasons(commit)) == (10, {"bad_signature": 4})


# --- Headers of something else ----------------------------------------------------------------------------------------


@pytest.mark.long
async def test_headers_of_another_plan_or_round_are_excluded(opened: Any) -> None:
    round_ = await opened()
    other = round_.north.update("n0", round_.plan, Digest(bytes(32)), round_.ring)
    later = round_.update("n1", round=round_.plan.round + 1)
    headers = [other.message.header.encode(), later.message.header.encode(), *round_.headers(*NORTH[2:])]
    commit = await round_.propose(round_.north, headers)
    assert (members(commit), reasons(commit)) == (8, {"wrong_plan": 1, "wrong_round": 1})


async def test_proposal_for_another_plan_is_rejected(opened: Any) -> None:
    round_ = await opened()
    message = round_.north.propose(round_.plan, Digest(bytes(32)), round_.headers(*NORTH))
    await round_.rejected(round_.north, Verb.PROPOSE, message, RejectReason.WRONG_PLAN)


@pytest.mark.long
async def test_plain_update_in_a_secure_round_is_excluded(opened: Any) -> None:
    round_ = await opened()
    plain = ScriptedGateway(round_.world.fleet, "north", NORTH, mode="plain").update(
        "n0", round_.plan, round_.hash, round_.ring
    )
    commit = await round_.propose(round_.north, [plain.message.header.encode(), *round_.headers(*NORTH[1:])])
    assert (members(commit), reasons(commit)) == (9, {"wrong_shape": 1})


async def test_masked_update_with_the_wrong_length_is_excluded(opened: Any) -> None:
    round_ = await opened()
    short = round_.update("n0", words=np.zeros(round_.ring.layout.n_words - 1, dtype=np.uint64))
    commit = await round_.propose(round_.north, [short.message.header.encode(), *round_.headers(*NORTH[1:])])
    assert reasons(commit) == {"wrong_shape": 1}


@pytest.mark.long
async def test_masked_update_in_a_plain_round_is_excluded(opened: Any) -> None:
    secure = await opened()
    plain = await opened(mode=Mode.PLAIN)
    lying = replace(plain.plan, secure=secure.plan.secure)
    update = plain.north.update("n0", lying, plain.hash, plain.ring)
    proposal = plain.north.propose(plain.plan, plain.hash, [update.message.header.encode()])
    await plain.world.deliver("north", Verb.PROPOSE, proposal)
    assert reasons(plain.world.commits("north")[-1][0]) == {"wrong_shape": 1}


# --- Boxes and seeds --------------------------------------------------------------------------------------------------


def spoiled(bound: Digest, boxes: tuple[bytes, ...]) -> tuple[bytes, ...]:
    del bound
    return (boxes[0], bytes(len(boxes[1])), *boxes[2:])


@pytest.mark.long
async def test_sybil_update_with_a_copied_sealed_seed_is_excluded(opened: Any) -> None:
    """The victim's masked vector and seed, sent again under other names, would make the sum a multiple of it."""
    round_ = await opened()
    taken: list[tuple[bytes, ...]] = []

    def remember(bound: Digest, boxes: tuple[bytes, ...]) -> tuple[bytes, ...]:
        del bound
        taken.append(boxes)
        return boxes

    victim = round_.update("n0", change=remember)
    sybils = [round_.update(device, change=lambda bound, boxes: taken[0]) for device in NORTH[1:3]]
    headers = [each.message.header.encode() for each in (victim, *sybils)] + round_.headers(*NORTH[3:])
    commit = await round_.propose(round_.north, headers)
    assert (members(commit), reasons(commit)) == (8, {"bad_box": 2})


async def test_device_revoked_after_its_update_is_excluded_at_commit(opened: Any) -> None:
    round_ = await opened()
    headers = round_.headers(*NORTH)
    serial = round_.world.fleet.identities["n4"].certificate.serial
    round_.world.coordinator.context.verifier.revoke(Revocations(version=1, serials=(serial,)))
    commit = await round_.propose(round_.north, headers)
    assert (members(commit), reasons(commit)) == (9, {"revoked": 1})


async def test_a_device_is_committed_once_over_all_gateways(opened: Any) -> None:
    round_ = await opened()
    nested = [f"nested-{number}" for number in range(3)]
    round_.north.site_of |= dict.fromkeys(nested, "below")
    await round_.propose(round_.north, round_.headers(*nested))
    again = round_.update(nested[0]).message.header.encode()
    commit = await round_.propose(round_.south, [again, *round_.headers(*SOUTH)])
    assert (members(commit), reasons(commit)) == (4, {"duplicate": 1})
