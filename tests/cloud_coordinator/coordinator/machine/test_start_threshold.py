"""Covers `DeviceRequirement` in `state`: rounds wait for a fleet to come together, and for nobody who is gone."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.coordinator.machine.start_threshold import RECONNECT, DeviceRequirement


def after(*counts: tuple[int, int, int]) -> DeviceRequirement:
    requirement = DeviceRequirement()
    for now, known, present in counts:
        requirement.update(known=known, present=present, now=now)
    return requirement


def test_a_killed_device_is_asked_for_until_it_had_time_to_come_back() -> None:
    requirement = after((0, 10, 10), (1_000, 10, 9))
    assert requirement.needed(10) == 10
    assert requirement.next_deadline() == 1_000 + RECONNECT
    requirement.update(known=10, present=9, now=1_000 + RECONNECT)
    assert requirement.needed(10) == 9
    assert requirement.next_deadline() is None
    # It is asked for again once it is back.
    requirement.update(known=10, present=10, now=2_000 + RECONNECT)
    assert requirement.needed(10) == 10


def test_a_fleet_that_comes_together_is_waited_for() -> None:
    requirement = after((0, 1, 1), (RECONNECT, 3, 2), (3 * RECONNECT, 3, 2))
    # Seven were never heard of, and one is away.
    assert requirement.needed(10) == 9


def test_a_device_that_is_forgotten_does_not_hold_up_rounds_forever() -> None:
    """It cleared its presence, or its gateway lost it."""
    requirement = after((0, 8, 8), (1_000, 7, 7))
    assert requirement.needed(8) == 8
    requirement.update(known=7, present=7, now=1_000 + RECONNECT)
    assert requirement.needed(8) == 7


def test_a_revoked_device_is_left_out_once_and_at_once() -> None:
    requirement = after((0, 8, 8), (1_000, 7, 7))
    assert requirement.needed(8, revoked=1) == 7
    requirement.update(known=7, present=7, now=1_000 + RECONNECT)
    assert requirement.needed(8, revoked=1) == 7


def test_part_of_a_large_fleet_is_not_made_smaller_by_those_who_are_away() -> None:
    assert after((0, 100, 70), (RECONNECT, 100, 70)).needed(20) == 20
    assert after((0, 100, 15), (RECONNECT, 100, 15)).needed(20) == 15


def test_devices_that_leave_one_after_another_do_not_hold_up_rounds_forever() -> None:
    requirement = DeviceRequirement()
    opened = 0
    for second in range(0, 300, 5):
        present = 300 - second
        requirement.update(known=300, present=present, now=second * 1000)
        opened += present >= requirement.needed(300)
    assert opened >= 15


@given(
    st.lists(st.tuples(st.integers(0, 10**6), st.integers(0, 50), st.integers(0, 50)), min_size=1),
    st.integers(1, 50),
    st.integers(0, 50),
)
def test_never_more_than_wanted_and_never_nobody(counts: list[tuple[int, int, int]], wanted: int, revoked: int) -> None:
    requirement = after(*((now, max(known, present), present) for now, known, present in counts))
    assert 1 <= requirement.needed(wanted, revoked=revoked) <= wanted
