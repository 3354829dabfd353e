"""Noise of a gateway: it is in every sum that leaves the gateway, and differs by secret and by sum."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import BinaryIO

import numpy as np
import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.gateway.modes.plain import PlainRules, PlainSum
from fleetfed.shared.aggregate.accumulator import Ring, RingNoise
from fleetfed.shared.aggregate.lanes import choose_lane_bits
from fleetfed.shared.aggregate.meta import private_meta
from fleetfed.shared.wire.envelope import MessageId

NOISE = RingNoise(reveal_std=40.0, sums=4)


class Nothing:
    """A journal that must not be read."""

    def updates(self, message_ids: Iterable[MessageId]) -> Iterator[tuple[bytes, bytes]]:
        raise AssertionError

    def reveals(self) -> Iterator[bytes]:
        raise AssertionError

    def scratch(self) -> BinaryIO:
        raise AssertionError


class Leaf(PlainSum):
    """A sum of readable values with the secret of a masked round."""

    def __init__(self, ring: Ring, secret: bytes) -> None:
        super().__init__(PlainRules(SignedFleet().plan(cohort=20)[0], ring))
        self._secret = secret

    @property
    def noise_secret(self) -> bytes:
        """Secret of the round."""
        return self._secret


def ring(noise: RingNoise | None) -> Ring:
    lane_bits = choose_lane_bits(8, 20, noise=0 if noise is None else noise.slack(20))
    return Ring.of((900, 100), bits=8, lane_bits=lane_bits, weight_cap=1, noise=noise)


def total_of(noise: RingNoise, *, own: int, below: int = 0, secret: bytes = b"s" * 32) -> np.ndarray:
    arithmetic = ring(noise)
    leaf = Leaf(arithmetic, secret)
    for _ in range(own):
        leaf.add((np.full(1000, 3, dtype=np.int8), private_meta()))
    if below:
        other = Leaf(arithmetic, b"o" * 32)
        for _ in range(below):
            other.add((np.full(1000, 3, dtype=np.int8), private_meta()))
        leaf.merge(other.total((), Nothing()))
    partial = leaf.total((), Nothing())
    values = partial.values()
    assert partial.count == own + below
    return values - 3 * partial.count


def test_revealed_sum_contains_noise_determined_by_secret_and_members() -> None:
    first = total_of(NOISE, own=5)
    assert first.std() == pytest.approx(40.0, rel=0.15)
    another = total_of(NOISE, own=5, secret=b"t" * 32)
    assert abs(np.corrcoef(first, another)[0, 1]) < 0.2
    again = total_of(NOISE, own=5)
    assert np.array_equal(first, again), "two noised copies of one sum would average out"
    larger = total_of(NOISE, own=6)
    assert abs(np.corrcoef(first, larger)[0, 1]) < 0.2


def test_each_gateway_adds_noise_only_for_its_direct_devices() -> None:
    both = total_of(NOISE, own=3, below=4)
    assert both.std() == pytest.approx(40.0 * 2**0.5, rel=0.15)
    passed_on = total_of(NOISE, own=0, below=4)
    assert passed_on.std() == pytest.approx(40.0, rel=0.15)


def test_sum_is_exact_when_the_round_has_no_gateway_noise() -> None:
    exact = total_of(RingNoise(), own=4)
    assert not exact.any()
