from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.results import (
    KEPT_ROUNDS,
    Results,
    RoundResult,
    contains_id,
    latest,
    pack_ids,
    short_id,
    unpack_ids,
)

# Few values, so that names overlap when they are laid end to end.
identifiers = st.binary(min_size=16, max_size=16).map(lambda raw: bytes(each % 2 for each in raw))


@pytest.mark.long
@given(st.sets(identifiers, max_size=40), identifiers)
def test_packed_ids_round_trip_and_lookup_matches_only_whole_ids(packed: set[bytes], other: bytes) -> None:
    names = pack_ids(packed)
    assert unpack_ids(names) == {short_id(each) for each in packed}
    assert all(contains_id(names, each) for each in packed)
    assert contains_id(names, other) == (short_id(other) in unpack_ids(names))


def test_results_keep_the_latest_rounds_that_fit_one_message() -> None:
    rounds = [RoundResult(round=number, plan=bytes(8), version=number + 1) for number in range(1, 20)]
    assert latest(rounds) == Results(rounds=tuple(rounds[-KEPT_ROUNDS:]))
    half = {"outlier": bytes(limits.MAX_RESULTS_BYTES // 2)}
    large = [RoundResult(round=number, plan=bytes(8), version=2, left_out=half) for number in (1, 2, 3)]
    assert latest(large).rounds == (large[-1],)


def test_typical_results_message_is_under_600_bytes() -> None:
    rounds = [RoundResult(round=number, plan=bytes(8), version=number + 1) for number in range(1000, 1008)]
    assert len(codec.encode(latest(rounds))) < 600


def test_results_for_devices_omit_the_exclusion_list_of_abridged_rounds() -> None:
    listed = RoundResult(round=1, plan=bytes(8), version=2, left_out={"outlier": bytes(8)})
    long = RoundResult(round=2, plan=bytes(8), version=3, left_out={"out_of_range": bytes(8000)}, abridged=True)
    short = Results(rounds=(listed, long)).for_devices()
    assert short.rounds == (listed, RoundResult(round=2, plan=bytes(8), version=3, abridged=True))
