"""Covers masked sums: in any order, through any tree, with dropouts, they equal the plain sum bit for bit.

The updates are masked, sealed and opened for real once; thousands of cases then differ in who is in, in which order
they come, how often, and who adds them.
"""

from __future__ import annotations

import random
from functools import cache
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.masked_round import MaskedRound, random_words
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.shared.aggregate.lanes import LaneLayout, Words
from fleetfed.shared.trust.signer import SignedMessage

DEVICES = 14
LAYOUTS = (LaneLayout(dimension=23, lane_bits=16, meta_words=3), LaneLayout(dimension=7, lane_bits=21, meta_words=2))


class Case:
    """A round's updates, what they hide, and what its gateway sees of them."""

    def __init__(self, layout: LaneLayout) -> None:
        rng = np.random.default_rng(layout.dimension)
        self.round = MaskedRound(layout)
        self.plain = [random_words(layout, rng) for _ in range(DEVICES)]
        self.updates = [self.round.update(f"d-{i}", words) for i, words in enumerate(self.plain)]
        self.masked = [self.round.opened(update) for update in self.updates]
        self.masks = [self.round.mask_of(update.header) for update in self.updates]

    def total(self, members: set[int]) -> Words:
        """The plain sum."""
        return self.add(self.plain[i] for i in sorted(members))

    def add(self, parts: Any) -> Words:
        total = self.round.layout.zeros()
        for part in parts:
            total += part
        return total


@cache
def case(index: int) -> Case:
    return Case(LAYOUTS[index])


cases = st.builds(case, st.integers(0, len(LAYOUTS) - 1))
deliveries = st.lists(st.integers(0, DEVICES - 1), min_size=1, max_size=40)


def tree_sum(each: Case, members: list[int], rng: random.Random) -> Words:
    """The masked sum of members that any tree of gateways makes: leaves add updates, those above add sums."""
    nodes = [each.masked[i] for i in members]
    while len(nodes) > 1:
        rng.shuffle(nodes)
        width = rng.randint(2, max(2, len(nodes)))
        nodes = [each.add(nodes[start : start + width]) for start in range(0, len(nodes), width)]
    return nodes[0]


@settings(max_examples=250, deadline=None)
@given(cases, deliveries, st.randoms(use_true_random=False))
@pytest.mark.long
def test_masked_sum_is_exact_for_any_arrival_order_and_tree(
    each: Case, arrivals: list[int], rng: random.Random
) -> None:
    held: dict[bytes, int] = {}
    for i in arrivals:
        # What arrives again is known by its id and counts once.
        held.setdefault(each.updates[i].id, i)
    members = list(held.values())
    masked = tree_sum(each, members, rng)
    assert (masked - each.add(each.masks[i] for i in members) == each.total(set(members))).all()


@pytest.mark.long
@settings(max_examples=150, deadline=None)
@given(cases, deliveries, st.sets(st.integers(0, DEVICES - 1)))
def test_masked_sum_is_exact_after_subtracting_uncommitted_updates(
    each: Case, arrivals: list[int], out: set[int]
) -> None:
    proposed = set(arrivals)
    members = proposed - out
    masked = each.add(each.masked[i] for i in proposed)
    for i in proposed - members:
        masked -= each.masked[i]
    assert (masked - each.add(each.masks[i] for i in members) == each.total(members)).all()


@settings(max_examples=200, deadline=None)
@given(cases, st.sets(st.integers(0, DEVICES - 1), min_size=1), st.integers(0, DEVICES - 1))
@pytest.mark.long
def test_unmasking_with_the_wrong_member_set_does_not_reveal_the_sum(each: Case, members: set[int], other: int) -> None:
    """A coordinator that takes away one mask more or less than the gateway added learns nothing."""
    masked = each.add(each.masked[i] for i in members)
    wrong = members ^ {other}
    unmasked = masked - each.add(each.masks[i] for i in wrong)
    assert (unmasked != each.total(members)).all()
    assert (unmasked != each.total(wrong)).all()


small = st.builds(LaneLayout, dimension=st.integers(1, 40), lane_bits=st.sampled_from((8, 12, 16, 21, 32, 64)))


@settings(max_examples=60, deadline=None)
@given(small, st.lists(st.integers(0, 2**32 - 1), min_size=1, max_size=6))
@pytest.mark.long
def test_secure_aggregation_yields_the_exact_sum_for_any_layout(layout: LaneLayout, seeds: list[int]) -> None:
    """The whole way anew for every case: device, gateway, coordinator, unpacking."""
    rnd = MaskedRound(layout)
    largest = layout.lane_max // len(seeds)
    rows = [np.random.default_rng(seed).integers(-largest, largest, layout.dimension, endpoint=True) for seed in seeds]
    empty = np.zeros(0, dtype=np.uint64)
    updates: list[SignedMessage] = [rnd.update(f"d-{i}", layout.pack(row, empty)) for i, row in enumerate(rows)]
    masked = layout.zeros()
    for update in updates:
        masked += rnd.opened(update)
    values, _ = layout.unpack(rnd.unmask(masked, [update.header for update in updates]))
    assert values.tolist() == np.sum(rows, axis=0).tolist()
