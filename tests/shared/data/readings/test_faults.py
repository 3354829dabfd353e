"""Which readings outlast the others, by the rule and in a real store."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.pumps import START

from fleetfed.shared.data.formats.retention import RetentionClock
from fleetfed.shared.data.readings.faults import fault_spans, is_kept, kept_spans
from fleetfed.shared.data.readings.recording import ALARM_LABEL, OPEN_END_UNIX_SECONDS, READING_DTYPE, Stretch
from fleetfed.shared.data.readings.store import Changes, ReadingStore, list_machines, read_recording

UNITS = {"flow": ""}
MAX_BYTES = 300_000


class Store(ReadingStore):
    """Times are seconds after `START`."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, UNITS, max_bytes=MAX_BYTES)
        self.path = path

    def record(self, since: int, before: int, machine: str = "p") -> None:
        for first in range(since, before, 500):
            readings = np.zeros(500, READING_DTYPE)
            readings["time"] = START + first + np.arange(500)
            self.write({machine: Changes({"flow": readings})})

    def label(self, since: int, before: int, label: str) -> None:
        self.write({"p": Changes(stretches=[Stretch(START + since, START + before, label)])})

    def expire(self, before: int, *, keeps_faults: bool = True) -> None:
        now = START + before + 86_400
        self.erase_expired(RetentionClock(now, now), 86_400, now, keeps_faults=keeps_faults)

    def times(self, machine: str = "p") -> list[float]:
        return sorted(read_recording(self.path, machine, UNITS, old_faults=True).readings["flow"]["time"] - START)

    def labels(self) -> list[str]:
        return [each.label for each in read_recording(self.path, "p", UNITS).stretches]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with closing(Store(tmp_path / "readings.db")) as made:
        made.record(0, 4000)
        made.label(2200, 2300, "valve")
        yield made


@pytest.mark.parametrize(
    ("labels", "spans"),
    [
        ([], []),
        ([(0, 10, "OK"), (20, 30, ALARM_LABEL)], []),
        ([(0, 10, "valve"), (10, 20, "worn")], [(-2000, 0, 20)]),
        ([(0, 5000, "valve")], [(-5000, 0, 5000)]),
        ([(0, 90_000, "valve")], [(-20_000, 0, 90_000)]),
        ([(0, 30, "valve"), (10, 20, "normal")], [(-2000, 0, 10), (-1980, 20, 30)]),
        ([(0, 30, "normal"), (10, 20, "valve")], [(-1990, 10, 20)]),
    ],
)
def test_a_span_covers_a_fault_that_is_not_overridden_and_a_bounded_time_before_it(labels, spans) -> None:
    assert fault_spans([Stretch(*each) for each in labels], period=2).tolist() == spans


def test_a_time_is_kept_if_one_span_contains_another() -> None:
    spans = kept_spans([Stretch(0, 10, "valve"), Stretch(20, 5020, "valve")], period=1)
    assert is_kept(np.array([-4981, -4980, 15, 5020]), spans).tolist() == [False, True, True, False]


def test_a_fault_and_the_time_before_it_outlast_other_readings_and_labels(store: Store) -> None:
    store.label(0, 100, "good")
    store.label(1000, 2000, "normal")
    store.label(2500, 2600, ALARM_LABEL)
    for before in (1300, 2250, 3100):
        store.expire(before)
    assert store.times() == [*range(1000, 2300), *range(3100, 4000)]
    assert store.labels() == ["valve", "normal"]


def test_a_retention_that_is_set_later_erases_old_faults(store: Store) -> None:
    store.expire(5000)
    store.expire(5000, keeps_faults=False)
    assert (store.times(), store.labels(), list_machines(store.path, old_faults=True)) == ([], [], [])


@pytest.mark.parametrize(("since", "kept"), [(2200, []), (2250, range(1200, 2250))])
def test_an_old_fault_is_erased_as_far_as_it_is_declared_normal(store: Store, since: int, kept: range) -> None:
    store.label(3000, 4000, "normal")
    store.expire(5000)
    store.label(since, 2300, "normal")
    store.expire(5000)
    assert store.times() == [*kept, *range(3000, 4000)]


def test_a_shorter_period_does_not_shorten_what_is_kept(store: Store) -> None:
    for store.period in (2, 0.1):
        store.expire(5000)
        assert store.times() == list(range(200, 2300))


def test_a_full_store_thins_old_readings_evenly_but_not_a_fault(store: Store) -> None:
    store.record(4000, 40_000)
    assert set(store.times()) >= {*range(1200, 2300), *range(32_000, 40_000)}
    assert {time // 5000 for time in store.times()} == set(range(8))
    seconds, span = store.shortest_history()
    assert seconds * READING_DTYPE.itemsize < MAX_BYTES < span * READING_DTYPE.itemsize


@pytest.fixture
def alarmed(store: Store) -> Store:
    """A full store that has thinned out the time of two alarms."""
    store.label(5000, 5700, ALARM_LABEL)
    store.label(9000, 9700, ALARM_LABEL)
    store.record(4000, 40_000)
    return store


def expire_on_day(store: Store, day: float, keep_days: int = 28) -> None:
    now = START + day * 86_400
    store.erase_expired(RetentionClock(now, now), keep_days * 86_400, now, keeps_faults=True)


def test_a_full_store_keeps_an_alarm_for_a_week_and_longer_if_it_is_labeled(alarmed: Store) -> None:
    expire_on_day(alarmed, 7)
    assert set(alarmed.times()) >= {*range(4000, 5700), *range(8000, 9700)}
    alarmed.label(5000, 5700, "worn")
    expire_on_day(alarmed, 7.2)
    assert set(alarmed.times()) >= set(range(4000, 5700))
    assert not set(alarmed.times()) >= set(range(8000, 9700))


@pytest.mark.long
def test_a_detector_gets_the_kept_readings_of_an_alarm_only_once_they_are_labeled_normal(alarmed: Store) -> None:
    def times() -> list[float]:
        return sorted(read_recording(alarmed.path, "p", UNITS).readings["flow"]["time"] - START)

    sample = times()
    assert not set(sample) >= set(range(9000, 9700))
    alarmed.label(9000, 9700, "normal")
    assert times() == sorted({*sample, *range(9000, 9700)})


@pytest.mark.long
def test_an_endless_alarm_displaces_no_fault_no_short_alarm_and_no_recent_reading_and_expires(store: Store) -> None:
    store.label(5000, 5100, ALARM_LABEL)
    store.label(30_000, OPEN_END_UNIX_SECONDS, ALARM_LABEL)
    store.record(4000, 70_000)
    assert set(store.times()) >= {
        *range(1200, 2300),
        *range(4500, 5100),
        *range(29_500, 31_000),
        *range(65_000, 70_000),
    }
    assert len(store.times()) * READING_DTYPE.itemsize < MAX_BYTES
    expire_on_day(store, 2, keep_days=1)
    assert store.times() == list(range(1200, 2300))


def test_a_huge_fault_displaces_neither_recent_readings_nor_other_faults_nor_other_machines(store: Store) -> None:
    store.record(0, 3000, "quiet")
    store.label(10_000, 60_000, "worn")
    store.record(4000, 70_000)
    assert set(store.times()) >= {*range(1200, 2300), *range(9000, 11_000), *range(67_000, 70_000)}
    assert len(store.times()) * READING_DTYPE.itemsize < MAX_BYTES
    assert len(store.times("quiet")) == 3000


@pytest.mark.parametrize(("period", "share"), [(1, 0.005), (86_400, 1)])
def test_a_sample_of_four_weeks_before_a_fault_is_kept_and_nothing_earlier(period, share) -> None:
    spans, weeks = kept_spans([Stretch(START, START + 1, "valve")], period), 28 * 86_400
    assert is_kept(START - np.arange(1, weeks, 10), spans).mean() == pytest.approx(share, abs=0.001)
    assert spans["since"].min() >= START - weeks


def test_the_kept_normal_stretch_is_one_that_no_fault_overrides() -> None:
    labels = [Stretch(0, 5000, "normal"), Stretch(20_000, 25_000, "normal"), Stretch(20_000, 25_000, "worn")]
    assert is_kept(np.array([2999, 3000, 4999]), kept_spans(labels, 1)).tolist() == [False, True, True]
