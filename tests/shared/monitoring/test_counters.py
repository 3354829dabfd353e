"""Counters have a bounded number of labels."""

from __future__ import annotations

from fleetfed.shared.monitoring.counters import Counters


def test_new_labels_beyond_the_limit_are_counted_as_other() -> None:
    counters = Counters(bound=2)
    for label in ("b", "a", "c", "d"):
        counters.add(label)
    counters.add("b", 5)
    assert list(counters.snapshot().items()) == [("a", 1), ("b", 6), ("other", 2)]


def test_counter_snapshot_is_unaffected_by_later_increments() -> None:
    counters = Counters()
    counters.add("a")
    before = counters.snapshot()
    counters.add("a")
    assert before == {"a": 1}
