"""Covers attacks on the sums of masked rounds.

Each is rejected with its own reason, counted, and leaves the stored facts as they were.
"""

from __future__ import annotations

import os
from typing import Any

import pytest
from fleetfed_testing.open_round import NORTH, reasons

from fleetfed.cloud_coordinator.coordinator.storage.history import history_table
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire import limits, messages
from fleetfed.shared.wire.envelope import MAX_BODY_BYTES_BY_KIND, Digest, MessageKind
from fleetfed.shared.wire.messages import Commit
from fleetfed.shared.wire.topics import VERB_RULES, MemberKind, Verb

# --- Reveals ----------------------------------------------------------------------------------------------------------


async def test_reveal_without_a_commit_is_rejected(opened: Any) -> None:
    round_ = await opened()
    commit = Commit(plan=round_.hash, gateway="north", proposal=bytes(32), members=b"")
    message = round_.north.reveal(round_.plan, round_.ring, commit, Digest(bytes(32)))
    await round_.rejected(round_.north, Verb.REVEAL, message, RejectReason.NOT_PROPOSED)


@pytest.mark.long
async def test_gateway_that_rejects_its_commit_is_no_longer_awaited(opened: Any) -> None:
    """It says so with a reason that is counted and shown; the others' sums make a version."""
    round_ = await opened(quorum_minimum=3)
    await round_.propose(round_.north)
    await round_.propose(round_.south)
    nothing = {"count": 0, "words": b"", "reason": RejectReason.BELOW_OWNERS, "detail": "1 of 2 owners"}
    rejection = round_.reveal(round_.north, **nothing)
    await round_.world.deliver("north", Verb.REVEAL, rejection)
    receipt = round_.world.receipts("north")[-1]
    assert (receipt.reason, receipt.message_id) == (None, rejection.id), "it is right to"
    await round_.world.restart()
    await round_.world.deliver("north", Verb.REVEAL, rejection)
    assert round_.world.receipts("north")[-1] == receipt
    await round_.rejected(round_.north, Verb.REVEAL, round_.reveal(round_.north), RejectReason.CONFLICT)
    await round_.world.deliver("south", Verb.REVEAL, round_.reveal(round_.south))
    assert round_.world.store.latest_version().version == 2
    row = history_table(round_.world.coordinator.history[-1])
    assert (row["contributors"], row["committed"], row["failed_reveals"]) == (4, 14, {"below_owners": 1})


@pytest.mark.long_cases
@pytest.mark.parametrize("more", [{"count": 10}, {"words": bytes(8)}])
async def test_commit_rejection_containing_a_sum_is_rejected(opened: Any, more: dict[str, Any]) -> None:
    round_ = await opened()
    await round_.propose(round_.north)
    changes = {"count": 0, "words": b"", "reason": RejectReason.BELOW_OWNERS} | more
    await round_.rejected(round_.north, Verb.REVEAL, round_.reveal(round_.north, **changes), RejectReason.WRONG_SHAPE)


@pytest.mark.long
async def test_a_rejection_after_a_sum_is_a_conflict(opened: Any) -> None:
    round_ = await opened()
    await round_.propose(round_.north)
    await round_.world.deliver("north", Verb.REVEAL, round_.reveal(round_.north))
    rejection = round_.reveal(round_.north, count=0, words=b"", reason=RejectReason.BELOW_OWNERS)
    await round_.rejected(round_.north, Verb.REVEAL, rejection, RejectReason.CONFLICT)


@pytest.mark.long
async def test_reveal_for_another_commit_is_rejected(opened: Any) -> None:
    round_ = await opened()
    await round_.propose(round_.north)
    await round_.propose(round_.south)
    other = round_.world.commits("south")[-1]
    message = round_.reveal(round_.north, commit=other[1])
    await round_.rejected(round_.north, Verb.REVEAL, message, RejectReason.NOT_PROPOSED)


@pytest.mark.long
async def test_second_different_reveal_is_rejected_as_conflict(opened: Any) -> None:
    round_ = await opened()
    await round_.propose(round_.north)
    await round_.propose(round_.south)
    first = round_.reveal(round_.north)
    await round_.world.deliver("north", Verb.REVEAL, first)
    assert round_.world.receipts("north")[-1].reason is None
    await round_.rejected(round_.north, Verb.REVEAL, round_.reveal(round_.north), RejectReason.CONFLICT)
    await round_.world.deliver("north", Verb.REVEAL, first)
    assert round_.world.receipts("north")[-1].reason is None


@pytest.mark.long
async def test_new_reveal_after_a_failed_one_conflicts_even_after_restart(opened: Any) -> None:
    round_ = await opened()
    await round_.propose(round_.south)
    await round_.propose(round_.north)
    wrong = round_.reveal(round_.north, words=bytes(8 * round_.ring.layout.n_words))
    await round_.world.deliver("north", Verb.REVEAL, wrong)
    assert round_.world.receipts("north")[-1].reason is RejectReason.OUT_OF_RANGE
    await round_.world.restart()
    await round_.world.deliver("north", Verb.REVEAL, wrong)
    assert round_.world.receipts("north")[-1].reason is RejectReason.OUT_OF_RANGE
    await round_.rejected(round_.north, Verb.REVEAL, round_.reveal(round_.north), RejectReason.CONFLICT)


async def test_reveal_that_omits_a_member_is_rejected_as_out_of_range(opened: Any) -> None:
    round_ = await opened()
    commit = await round_.propose(round_.north)
    await round_.propose(round_.south)
    ids = [commit.members[i : i + 16] for i in range(0, len(commit.members), 16)]
    words = round_.north.masked_sum(ids[1:], round_.ring).astype("<u8").tobytes()
    await round_.world.deliver("north", Verb.REVEAL, round_.reveal(round_.north, words=words))
    assert round_.world.receipts("north")[-1].reason is RejectReason.OUT_OF_RANGE
    assert round_.world.coordinator.machine.round.revealed == 0


@pytest.mark.long
async def test_reveal_with_the_wrong_member_count_is_rejected(opened: Any) -> None:
    round_ = await opened()
    await round_.propose(round_.north)
    await round_.rejected(round_.north, Verb.REVEAL, round_.reveal(round_.north, count=9), RejectReason.OUT_OF_RANGE)


@pytest.mark.long_cases
@pytest.mark.parametrize("size", [0, 8, -8])
async def test_reveal_with_the_wrong_sum_length_is_rejected(opened: Any, size: int) -> None:
    round_ = await opened()
    await round_.propose(round_.north)
    words = bytes(8 * round_.ring.layout.n_words + size if size else 0)
    await round_.rejected(round_.north, Verb.REVEAL, round_.reveal(round_.north, words=words), RejectReason.WRONG_SHAPE)


@pytest.mark.long
async def test_oversized_reveal_is_rejected_by_its_header(opened: Any) -> None:
    round_ = await opened()
    await round_.propose(round_.north)
    limit = limits.max_reveal(8 * round_.ring.layout.n_words, round_.plan.quorum.cohort_cap)
    message = round_.reveal(round_.north, words=os.urandom(limit))
    await round_.rejected(round_.north, Verb.REVEAL, message, RejectReason.TOO_LARGE)


# --- What there is no message for -------------------------------------------------------------------------------------


def test_protocol_has_no_message_for_seeds_or_single_masked_updates() -> None:
    """What may be said to the coordinator, by whom, and what it says: a new way to ask would have to be added here."""
    up = {verb for verb, rule in VERB_RULES.items() if MemberKind.GATEWAY in rule.kinds and rule.direction == "up"}
    assert up == {
        Verb.STATE,
        Verb.NEED,
        Verb.DEVICE_COUNT,
        Verb.DEVICES,
        Verb.PROPOSE,
        Verb.REVEAL,
        Verb.HELD,
    }
    down = {verb for verb, rule in VERB_RULES.items() if MemberKind.GATEWAY in rule.kinds and rule.direction == "dn"}
    assert down == {Verb.RECEIPT, Verb.COMMIT, Verb.DECISIONS, Verb.FETCH}
    assert set(MAX_BODY_BYTES_BY_KIND) == set(MessageKind)
    assert set(messages.Commit.__dataclass_fields__) == {"plan", "gateway", "proposal", "members", "excluded"}
    assert set(messages.Receipt.__dataclass_fields__) == {"message_id", "header", "reason", "detail", "held"}


async def test_proposal_entries_with_update_bodies_are_excluded(opened: Any) -> None:
    round_ = await opened()
    whole = [round_.update(device).message.encode() for device in NORTH]
    assert reasons(await round_.propose(round_.north, whole)) == {"malformed": 10}


@pytest.mark.long
async def test_no_seed_key_or_secret_is_logged(opened: Any, caplog: Any) -> None:
    with caplog.at_level("DEBUG"):
        round_ = await opened()
        secret = round_.world.coordinator.active.updates.secret.encode()
        await round_.propose(round_.north)
        await round_.propose(round_.south)
        await round_.world.deliver("north", Verb.REVEAL, round_.reveal(round_.north))
    assert secret.hex() not in caplog.text
    assert repr(secret) not in caplog.text
    assert secret.hex() not in repr(round_.world.coordinator.active.updates)
