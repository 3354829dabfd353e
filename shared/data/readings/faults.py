"""Decide which readings outlast the others: those of a labeled fault, and those right before it. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import numpy as np

from fleetfed.shared.data.readings.recording import ALARM, Stretch
from fleetfed.shared.model.arrays import Array

SPAN: Final = np.dtype([("since", "<f8"), ("onset", "<f8"), ("before", "<f8")])
"""The Unix times at which the kept readings begin, at which their fault begins, and at which both end."""
_SHORTEST_LEAD: Final = 1000
_LONGEST_LEAD: Final = 10_000
"""The periods before a fault that show what was normal then. Within these bounds, they last as long as the fault."""


def kept_spans(stretches: Iterable[Stretch], period: float) -> Array:
    """Return a `SPAN` for each fault that no later label overrides. Spans may overlap. An alarm is not a fault."""
    labels = [each for each in stretches if each.label != ALARM]
    edges = np.unique([(each.since, each.before) for each in labels])
    is_fault = np.zeros(len(edges), np.int8)
    for label in labels:
        first, end = np.searchsorted(edges, (label.since, label.before))
        is_fault[first:end] = not label.is_normal
    steps = np.diff(is_fault, prepend=0)
    spans = np.empty(np.count_nonzero(steps > 0), SPAN)
    spans["onset"] = edges[steps > 0]
    spans["before"] = edges[steps < 0]
    lead = np.clip(spans["before"] - spans["onset"], _SHORTEST_LEAD * period, _LONGEST_LEAD * period)
    spans["since"] = spans["onset"] - lead
    return spans


def is_kept(times: Array, spans: Array) -> Array:
    """Return whether each Unix time is in one of the `kept_spans`."""
    begun = np.searchsorted(np.sort(spans["since"]), times, side="right")
    ended = np.searchsorted(spans["before"], times, side="right")
    return begun > ended


def distance_from_onset(times: Array, spans: Array) -> Array:
    """Return the seconds between each Unix time and the nearest beginning of a fault."""
    onsets = np.concatenate([[-np.inf], spans["onset"], [np.inf]])
    following = np.searchsorted(onsets, times)
    distance: Array = np.minimum(onsets[following] - times, times - onsets[following - 1])
    return distance
