"""Encode `Counts` as uint64 values ("meta words") that can be summed, for rounds without differential privacy.

The first word is 1 if the device counted its predictions. Otherwise, all words are 0. After the first word comes one
word for each element of `Counts.values`. Counts are exact, and the cross-entropy is in units of 2**-16.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Final

import numpy as np

from fleetfed.shared.aggregate.lanes import Words
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.model.scoring.counts import MAX_LOG_LOSS, Counts
from fleetfed.shared.wire.analytics import CountQuery

_LOG_LOSS_SCALE: Final = 1 << 16
_MAX_UINT64_VALUE_PER_DEVICE: Final = (1 << 46) - 1
_TARGET_COUNT_INDEX: Final = 1
_MAX_TARGET_COUNT_TO_MEDIAN_RATIO: Final = 4
"""In a plain round, a device's number of evaluated targets is limited to this multiple of its site's median."""


def count_words(query: CountQuery | None) -> int:
    """Return the number of words that answer a query."""
    return 0 if query is None else 1 + query.size


def encode_counts(query: CountQuery | None, values: Sequence[float]) -> list[int]:
    """Return one device's words. ``values`` has the length ``query.size``, or is empty if the device did not count."""
    if query is None or not values:
        return [0] * count_words(query)
    targets, log_loss, *cell_counts = values
    return [
        min(round(value), _MAX_UINT64_VALUE_PER_DEVICE)
        for value in (1, targets, log_loss * _LOG_LOSS_SCALE, *cell_counts)
    ]


def decode_counts(query: CountQuery | None, words: Sequence[int], *, count: int) -> Counts | None:
    """Decode the summed words of ``count`` devices, or return None if none of them counted.

    Raises:
        RemoteProtocolError: `OUT_OF_RANGE`: the sums are impossible for ``count`` devices.
    """
    if query is None:
        return None
    devices = words[0]
    targets = words[_TARGET_COUNT_INDEX]
    counts = Counts(query, np.array(words[1:], dtype=np.float64), devices)
    counts.values[1] /= _LOG_LOSS_SCALE
    tables = counts.cells[None] if query.has_matrix else counts.cells
    largest_total = max(table.sum(axis=(1, 2)).max(initial=0) for table in (tables, counts.histograms))
    if not (devices <= count and largest_total <= targets <= devices * _MAX_UINT64_VALUE_PER_DEVICE):
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, "the counts of predictions contradict their total")
    if counts.values[1] > targets * (MAX_LOG_LOSS + 1):
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, "the cross-entropy of the targets is too large")
    return counts if devices else None


def sum_capped_counts(device_words: Sequence[Words]) -> Words:
    """Add the words of a site's devices, but scale down those that claim far more targets than the others."""
    max_targets = _MAX_TARGET_COUNT_TO_MEDIAN_RATIO * statistics.median_low(
        [int(words[_TARGET_COUNT_INDEX]) for words in device_words if words[_TARGET_COUNT_INDEX]] or [0]
    )
    total = np.zeros_like(device_words[0])
    for words in device_words:
        devices, targets, *other_words = words.tolist()
        scaled = (
            [devices, max_targets, *(word * max_targets // targets for word in other_words)]
            if targets > max_targets
            else words
        )
        total += np.asarray(scaled, dtype=np.uint64)
    return total
