"""The Rice code restores any int16, and rejects a corrupt code."""

from __future__ import annotations

import contextlib

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.patch import rice
from tests.vectors import second_numbers


@pytest.mark.long
@given(st.lists(st.integers(-3, 3) | st.integers(-(2**15), 2**15 - 1), min_size=1), st.binary(max_size=9))
def test_rice_code_round_trips_and_returns_trailing_bytes(numbers: list[int], after: bytes) -> None:
    code = rice.encode(np.array(numbers, np.int16))
    values, rest = rice.decode(memoryview(code + after), len(numbers))
    assert (values.tolist(), bytes(rest)) == second_numbers.rice(code + after, len(numbers)) == (numbers, after)
    assert len(code) <= rice.max_size(len(numbers))


@pytest.mark.parametrize("deviation", [1, 10, 1000])
def test_multi_partition_rice_code_size_is_near_the_entropy(deviation: int) -> None:
    values = np.rint(np.random.default_rng(1).normal(0, deviation, 150_001)).astype(np.int16)
    code, counts = rice.encode(values), np.unique(values, return_counts=True)[1]
    assert np.array_equal(rice.decode(memoryview(code), values.size)[0], values)
    assert 8 * len(code) < 1.1 * -(counts * np.log2(counts / values.size)).sum()


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        (b"", RejectReason.TRUNCATED),
        (b"\0\x01", RejectReason.TRUNCATED),
        (b"\xff" * 9, RejectReason.OUT_OF_RANGE),
        (b"\x0f\0\0\0\0\x03", RejectReason.OUT_OF_RANGE),
    ],
)
def test_corrupt_rice_code_is_rejected_with_the_matching_reason(code: bytes, reason: RejectReason) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        rice.decode(memoryview(code), 2)
    assert caught.value.reason is reason


@given(st.binary(max_size=60), st.integers(1, 40))
def test_arbitrary_bytes_decode_or_raise_remote_protocol_error(code: bytes, count: int) -> None:
    with contextlib.suppress(RemoteProtocolError):
        assert rice.decode(memoryview(code), count)[0].shape == (count,)
