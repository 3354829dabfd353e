"""Ranks and counts across several sorted lists."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.coordinator.members.sorted_lists import SortedLists

SMALL = st.integers(-20, 20)


@pytest.mark.long
@given(st.lists(st.tuples(st.lists(SMALL, max_size=5), SMALL), max_size=4), SMALL)
def test_ranks_and_counts_equal_those_of_one_merged_list(parts: list[tuple[list[int], int]], limit: int) -> None:
    lists = SortedLists()
    merged = []
    for values, shift in parts:
        lists.add(sorted(values), shift=shift)
        merged += [value + shift for value in values]
    assert [lists.at(position) for position in range(len(lists))] == sorted(merged)
    assert lists.count_up_to(limit) == sum(value <= limit for value in merged)
