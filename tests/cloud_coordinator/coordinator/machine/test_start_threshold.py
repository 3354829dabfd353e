"""Covers `DeviceRequirement` in `state`: rounds wait for a fleet to come together, and for nobody who is gone."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.coordinator.machine.start_threshold import RECONNECT_GRACE_MS, DeviceRequirement


def after(*counts: tuple[int, int, int]) -> DeviceRequirement:
    requirement = DeviceRequirement()
    for now, known, present in counts:
        requirement.update(known=known, present=present, now=now)
    return requirement


def test_lost_device_is_required_until_the_reconnect_period_ends() -> None:
    requirement = after((0, 10, 10), (1_000, 10, 9))
    assert requirement.needed(10) == 10
    assert requirement.next_deadline() == 1_000 + RECONNECT_GRACE_MS
    requirement.update(known=10, present=9, now=1_000 + RECONNECT_GRACE_MS)
    assert requirement.needed(10) == 9
    assert requirement.next_deadline() is None
    # It is asked for again once it is back.
    requirement.update(known=10, present=10, now=2_000 + RECONNECT_GRACE_MS)
    assert requirement.needed(10) == 10


def test_devices_not_yet_seen_are_still_required() -> None:
    requirement = after((0, 1, 1), (RECONNECT_GRACE_MS, 3, 2), (3 * RECONNECT_GRACE_MS, 3, 2))
    # Seven were never heard of, and one is away.
    assert requirement.needed(10) == 9


def test_removed_device_is_not_required_after_the_reconnect_period() -> None:
    """It cleared its presence, or its gateway lost it."""
    requirement = after((0, 8, 8), (1_000, 7, 7))
    assert requirement.needed(8) == 8
    requirement.update(known=7, present=7, now=1_000 + RECONNECT_GRACE_MS)
    assert requirement.needed(8) == 7


def test_revoked_device_lowers_the_threshold_immediately_and_once() -> None:
    requirement = after((0, 8, 8), (1_000, 7, 7))
    assert requirement.needed(8, revoked=1) == 7
    requirement.update(known=7, present=7, now=1_000 + RECONNECT_GRACE_MS)
    assert requirement.needed(8, revoked=1) == 7


def test_offline_devices_lower_the_threshold_only_if_too_few_remain() -> None:
    assert after((0, 100, 70), (RECONNECT_GRACE_MS, 100, 70)).needed(20) == 20
    assert after((0, 100, 15), (RECONNECT_GRACE_MS, 100, 15)).needed(20) == 15


def test_steady_device_departures_do_not_block_rounds() -> None:
    requirement = DeviceRequirement()
    opened = 0
    for second in range(0, 300, 5):
        present = 300 - second
        requirement.update(known=300, present=present, now=second * 1000)
        opened += present >= requirement.needed(300)
    assert opened >= 15


@pytest.mark.long
@given(
    st.lists(st.tuples(st.integers(0, 10**6), st.integers(0, 50), st.integers(0, 50)), min_size=1),
    st.integers(1, 50),
    st.integers(0, 50),
)
def test_threshold_stays_between_one_and_the_configured_count(
    counts: list[tuple[int, int, int]], wanted: int, revoked: int
) -> None:
    requirement = after(*((now, max(known, present), present) for now, known, present in counts))
    assert 1 <= requirement.needed(wanted, revoked=revoked) <= wanted
