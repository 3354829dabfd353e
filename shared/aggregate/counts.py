"""The meta words that carry `Counts` in a round without differential privacy.

The first word is 1 if the device counted; else all are 0. One word follows for each value. Counts are exact, and the
cross-entropy is in units of 2**-16.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Final

import numpy as np

from fleetfed.shared.aggregate.lanes import Words
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.model.counts import MAX_LOG_LOSS, Counts
from fleetfed.shared.wire.analytics import CountQuery

_UNIT: Final = 1 << 16
_WORD_CAP: Final = (1 << 46) - 1
_TARGETS: Final = 1
_MAX_TARGETS: Final = 4
"""The limit on one device's targets in a plain round, as a multiple of the median at its site."""


def count_words(query: CountQuery | None) -> int:
    """Return the number of words that answer a query."""
    return 0 if query is None else 1 + query.size


def encode_counts(query: CountQuery | None, values: Sequence[float]) -> list[int]:
    """Return one device's words. ``values`` has the length ``query.size``, or is empty if the device did not count."""
    if query is None or not values:
        return [0] * count_words(query)
    targets, log_loss, *rest = values
    return [min(round(each), _WORD_CAP) for each in (1, targets, log_loss * _UNIT, *rest)]


def decode_counts(query: CountQuery | None, words: Sequence[int], *, count: int) -> Counts | None:
    """Decode the summed words of ``count`` devices, or return None if none of them counted.

    Raises:
        RemoteProtocolError: `OUT_OF_RANGE`: this many devices cannot have sent these words.
    """
    if query is None:
        return None
    devices = words[0]
    targets = words[_TARGETS]
    counts = Counts(query, np.array(words[1:], dtype=np.float64), devices)
    counts.values[1] /= _UNIT
    tables = counts.cells[None] if query.has_matrix else counts.cells
    most = max(each.sum(axis=(1, 2)).max(initial=0) for each in (tables, counts.histograms))
    if not (devices <= count and most <= targets <= devices * _WORD_CAP):
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, "the counts of predictions contradict their total")
    if counts.values[1] > targets * (MAX_LOG_LOSS + 1):
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, "the cross-entropy of the targets is too large")
    return counts if devices else None


def level_counts(each: Sequence[Words]) -> Words:
    """Add the words of a site's devices, but scale down those that claim far more targets than the others."""
    most = _MAX_TARGETS * statistics.median_low([int(words[_TARGETS]) for words in each if words[_TARGETS]] or [0])
    total = np.zeros_like(each[0])
    for words in each:
        devices, targets, *rest = words.tolist()
        scaled = [devices, most, *(word * most // targets for word in rest)] if targets > most else words
        total += np.asarray(scaled, dtype=np.uint64)
    return total
