"""The sum in a plain reveal is checked before it counts."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import facts

from fleetfed.shared.aggregate.accumulator import Accumulator, encode_words
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.plain_round import Open


async def test_a_reveal_whose_sum_has_another_count_is_rejected(round_: Open) -> None:
    await round_.propose(round_.north)
    total = Accumulator(round_.ring, capacity=6)
    for update in list(round_.north.updates.values())[:2]:
        total.accumulate(update.values, update.meta)
    message = round_.reveal(round_.north, words=encode_words(total.report()))
    await round_.rejected(round_.north, Verb.REVEAL, message, RejectReason.OUT_OF_RANGE)


@pytest.mark.long
async def test_a_reveal_out_of_range_is_rejected(round_: Open) -> None:
    from fleetfed.shared.aggregate.body import encode_body

    await round_.propose(round_.north)
    limit = round_.ring.limit(6)
    meta = sum(update.meta for update in round_.north.updates.values())
    values = np.full(round_.plan.train.dimension, limit, dtype=np.int32)
    message = round_.reveal(round_.north, words=encode_body(values, np.asarray(meta), limit=limit))
    await round_.rejected(round_.north, Verb.REVEAL, message, RejectReason.OUT_OF_RANGE)


async def test_reveal_with_a_corrupt_body_is_rejected(round_: Open) -> None:
    await round_.propose(round_.north)
    before = facts(round_.world)
    await round_.world.deliver(
        "north", Verb.REVEAL, round_.reveal(round_.north, words=b"\x28\xb5\x2f\xfd" + b"\xff" * 40)
    )
    assert facts(round_.world) == before
    assert round_.world.receipts("north")[-1].reason is not None
