"""Decide which readings outlast the others. Pure.

Those of labeled faults do not expire, and neither do enough normal ones for comparison. A full store also keeps
those of alarms for a week, because they are the ones that somebody labels later.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from fleetfed.shared.data.readings.recording import ALARM_LABEL, Stretch
from fleetfed.shared.data.readings.windows import DAY_SECONDS
from fleetfed.shared.model.arrays import Array

SPAN_DTYPE: Final = np.dtype([("since", "<f8"), ("onset", "<f8"), ("before", "<f8")])
"""Unix times: ``since`` and ``before`` bound the kept readings, and the fault lasts from ``onset`` to ``before``."""
_MIN_PERIODS_KEPT_BEFORE_FAULT: Final = 1000
_MAX_PERIODS_KEPT_BEFORE_FAULT: Final = 10_000
"""The readings before a fault show what was normal then. This lead is the fault's length, clamped to these bounds."""
STATISTICS_WINDOW_SECONDS: Final = 28 * DAY_SECONDS
"""How far back a classifier's statistics reach. Nothing earlier is kept for a fault, whatever the card's period is."""
_KEPT_SPANS_PER_STATISTICS_WINDOW: Final = 64
_KEPT_SPAN_PERIODS: Final = 200
_KEPT_NORMAL_PERIODS: Final = 2000
ALARM_KEPT_SECONDS: Final = 7 * DAY_SECONDS


def kept_spans(stretches: Sequence[Stretch], period: float) -> Array:
    """Return the spans that do not expire, which may overlap. In a normal span, ``onset`` only sets the drop order."""
    faults = fault_spans(stretches, period)
    # Also keep samples from the weeks before each fault. The time right before a label may be faulty already, and
    # rarely covers all of a machine's states.
    stride = STATISTICS_WINDOW_SECONDS / _KEPT_SPANS_PER_STATISTICS_WINDOW
    starts = stride * np.unique(faults["onset"][:, None] // stride - np.arange(1, _KEPT_SPANS_PER_STATISTICS_WINDOW))
    # Give each sample a distant onset, so that a full store drops samples before shortening a brief fault.
    onset_distance = min(_MAX_PERIODS_KEPT_BEFORE_FAULT * period, stride / 3)
    normal_spans = [
        (start, start - onset_distance, start + min(_KEPT_SPAN_PERIODS * period, stride)) for start in starts.tolist()
    ]
    # Keep one stretch that is labeled normal. If all of them expired, the fleet would train on nothing but faults.
    if normal := list(zip(*_labeled_times(stretches, is_normal=True), strict=True)):
        max_seconds = min(_KEPT_NORMAL_PERIODS * period, STATISTICS_WINDOW_SECONDS)
        length, before = max((min(before - since, max_seconds), before) for since, before in normal)
        normal_spans.append((before - length, before - length, before))
    return np.concatenate([faults, np.array(normal_spans, SPAN_DTYPE)])


def fault_spans(stretches: Sequence[Stretch], period: float) -> Array:
    """Return a `SPAN_DTYPE` for each fault that no later label overrides. An alarm is not a fault."""
    onsets, ends = _labeled_times(stretches, is_normal=False)
    return _with_lead(onsets, ends, period)


def alarm_spans(stretches: Sequence[Stretch], period: float, *, ended_after: float) -> Array:
    """Return a `SPAN_DTYPE` for each alarm that is open, or has ended after a Unix time."""
    alarms = [stretch for stretch in stretches if stretch.label == ALARM_LABEL and stretch.before > ended_after]
    onsets = np.array([alarm.since for alarm in alarms])
    ends = np.array([alarm.before for alarm in alarms])
    return _with_lead(onsets, ends, period)


def _with_lead(onsets: Array, ends: Array, period: float) -> Array:
    spans = np.empty(len(onsets), SPAN_DTYPE)
    spans["onset"], spans["before"] = onsets, ends
    lead = np.clip(
        spans["before"] - spans["onset"],
        _MIN_PERIODS_KEPT_BEFORE_FAULT * period,
        _MAX_PERIODS_KEPT_BEFORE_FAULT * period,
    )
    spans["since"] = spans["onset"] - np.minimum(lead, STATISTICS_WINDOW_SECONDS)
    return spans


def _labeled_times(stretches: Sequence[Stretch], *, is_normal: bool) -> tuple[Array, Array]:
    """Return the starts and the ends of the times whose latest label is normal (``is_normal``), or else a fault."""
    labels = [stretch for stretch in stretches if stretch.label != ALARM_LABEL]
    edges = np.unique([(stretch.since, stretch.before) for stretch in labels])
    matches = np.zeros(len(edges), np.int8)
    for label in labels:
        first, end = np.searchsorted(edges, (label.since, label.before))
        matches[first:end] = label.is_normal == is_normal
    steps = np.diff(matches, prepend=0)
    return edges[steps > 0], edges[steps < 0]


def is_kept(times: Array, spans: Array) -> Array:
    """Return whether each Unix time is in one of the `kept_spans`."""
    return overlaps_spans(times, times, spans)


def is_labeled_normal(times: Array, stretches: Sequence[Stretch]) -> Array:
    """Return whether the latest label of each Unix time is normal."""
    starts, ends = _labeled_times(stretches, is_normal=True)
    return np.searchsorted(starts, times, side="right") > np.searchsorted(ends, times, side="right")


def overlaps_spans(earliest: Array, latest: Array, spans: Array) -> Array:
    """Return whether each range of Unix times, including its end, overlaps one of the spans."""
    begun = np.searchsorted(np.sort(spans["since"]), latest, side="right")
    ended = np.searchsorted(np.sort(spans["before"]), earliest, side="right")
    return begun > ended


def distance_from_onset(times: Array, spans: Array) -> Array:
    """Return the seconds between each Unix time and the nearest beginning of a fault."""
    onsets = np.concatenate([[-np.inf], np.sort(spans["onset"]), [np.inf]])
    following = np.searchsorted(onsets, times)
    distance: Array = np.minimum(onsets[following] - times, times - onsets[following - 1])
    return distance
