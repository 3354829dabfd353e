"""Decide which readings outlast the others: those of labeled faults, and enough normal ones to compare. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from fleetfed.shared.data.readings.recording import ALARM, Stretch
from fleetfed.shared.data.readings.windows import DAY
from fleetfed.shared.model.arrays import Array

SPAN: Final = np.dtype([("since", "<f8"), ("onset", "<f8"), ("before", "<f8")])
"""The Unix times at which the kept readings begin, at which their fault begins, and at which both end."""
_SHORTEST_LEAD: Final = 1000
_LONGEST_LEAD: Final = 10_000
"""The periods before a fault that show what was normal then. Within these bounds, they last as long as the fault."""
STATISTICS_SECONDS: Final = 28 * DAY
"""How far back a classifier's statistics reach. Nothing earlier is kept for a fault, whatever period a card has."""
_SAMPLES: Final = 64
_SAMPLE_PERIODS: Final = 200
_NORMAL_PERIODS: Final = 2000


def kept_spans(stretches: Sequence[Stretch], period: float) -> Array:
    """Return each `SPAN` that does not expire. Spans may overlap. Without a fault, the onset only ranks a span."""
    faults = fault_spans(stretches, period)
    # The time right before a label may be faulty already, and rarely has all of a machine's states.
    stride = STATISTICS_SECONDS / _SAMPLES
    starts = stride * np.unique(faults["onset"][:, None] // stride - np.arange(1, _SAMPLES))
    # A sample counts as far from any onset, so a full store drops it before it shortens a brief fault.
    far = min(_LONGEST_LEAD * period, stride / 3)
    others = [(each, each - far, each + min(_SAMPLE_PERIODS * period, stride)) for each in starts.tolist()]
    # If every normal label expired, the fleet would train on nothing but faults.
    if normal := list(zip(*_labeled_times(stretches, is_normal=True), strict=True)):
        enough = min(_NORMAL_PERIODS * period, STATISTICS_SECONDS)
        length, before = max((min(before - since, enough), before) for since, before in normal)
        others.append((before - length, before - length, before))
    return np.concatenate([faults, np.array(others, SPAN)])


def fault_spans(stretches: Sequence[Stretch], period: float) -> Array:
    """Return a `SPAN` for each fault that no later label overrides. An alarm is not a fault."""
    onsets, ends = _labeled_times(stretches, is_normal=False)
    spans = np.empty(len(onsets), SPAN)
    spans["onset"], spans["before"] = onsets, ends
    lead = np.clip(spans["before"] - spans["onset"], _SHORTEST_LEAD * period, _LONGEST_LEAD * period)
    spans["since"] = spans["onset"] - np.minimum(lead, STATISTICS_SECONDS)
    return spans


def _labeled_times(stretches: Sequence[Stretch], *, is_normal: bool) -> tuple[Array, Array]:
    """Return the starts and the ends of the times whose latest label is normal, or is a fault."""
    labels = [each for each in stretches if each.label != ALARM]
    edges = np.unique([(each.since, each.before) for each in labels])
    matches = np.zeros(len(edges), np.int8)
    for label in labels:
        first, end = np.searchsorted(edges, (label.since, label.before))
        matches[first:end] = label.is_normal == is_normal
    steps = np.diff(matches, prepend=0)
    return edges[steps > 0], edges[steps < 0]


def is_kept(times: Array, spans: Array) -> Array:
    """Return whether each Unix time is in one of the `kept_spans`."""
    begun = np.searchsorted(np.sort(spans["since"]), times, side="right")
    ended = np.searchsorted(np.sort(spans["before"]), times, side="right")
    return begun > ended


def distance_from_onset(times: Array, spans: Array) -> Array:
    """Return the seconds between each Unix time and the nearest beginning of a fault."""
    onsets = np.concatenate([[-np.inf], np.sort(spans["onset"]), [np.inf]])
    following = np.searchsorted(onsets, times)
    distance: Array = np.minimum(onsets[following] - times, times - onsets[following - 1])
    return distance
