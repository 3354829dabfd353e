"""Cumulative distribution tables with 128-bit precision, computed with integer arithmetic only.

A table holds, for each magnitude ``m``, the threshold ``round(2**128 * P(|X| <= m))``. To sample a magnitude, `noise`
counts the thresholds at or below a uniform 128-bit number. One more random bit gives the sign. So a sample's
distribution is within ``length * 2**-129`` of the exact one in total variation: for a vector of 2**20 coordinates about
2**-95, far below any delta in use. 64 bits are not enough: their error of 5e-11 per vector, multiplied by ``1 +
exp(epsilon)`` and the number of devices, exceeds a delta of 1e-6 within the first round.

Both distributions come from recurrences on scaled integers, which need nothing but Python: a device has no mpmath.
"""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Context, Decimal
from fractions import Fraction
from functools import lru_cache
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

RANDOM_BITS_PER_SAMPLE: Final = 128
GUIDE_TABLE_INDEX_BITS: Final = 16
MIN_SIGMA: Final = 0.05
MAX_SIGMA: Final = 8192.0
"""A table with this sigma has 1.2e5 thresholds and takes 2 MB."""
_FIXED_POINT_BITS: Final = 256
_TAIL_CUTOFF_BITS: Final = 140
"""A tail is cut this many bits below the largest probability, where 128 bits can no longer represent it."""
_DECIMAL_CONTEXT: Final = Context(prec=110)
_LOW_64_BITS_MASK: Final = (1 << 64) - 1


@dataclass(frozen=True, slots=True, eq=False)
class ThresholdTable:
    """Thresholds of one distribution's magnitudes.

    Attributes:
        high: upper 64 bits of each threshold in ascending order, uint64, followed by a sentinel.
        low: lower 64 bits, uint64, of the same length.
        guide: for each prefix of `GUIDE_TABLE_INDEX_BITS` bits, the number of thresholds with a smaller prefix, int32.
            A search starts at that index.
    """

    high: NDArray[np.uint64]
    low: NDArray[np.uint64]
    guide: NDArray[np.int32]

    @property
    def length(self) -> int:
        """The number of thresholds."""
        return len(self.high) - 1

    def magnitude(self, uniform: int) -> int:
        """Return the magnitude that a 128-bit number maps to."""
        high = np.uint64(uniform >> 64)
        first = int(np.searchsorted(self.high[:-1], high, side="left"))
        last = int(np.searchsorted(self.high[:-1], high, side="right"))
        return first + int(np.searchsorted(self.low[first:last], np.uint64(uniform & _LOW_64_BITS_MASK), side="right"))


def _table(weights: list[int]) -> ThresholdTable:
    """Return the table of magnitudes with these weights."""
    total = sum(weights)
    cumulative = 0
    thresholds = []
    for weight in weights:
        cumulative += weight
        threshold = ((cumulative << RANDOM_BITS_PER_SAMPLE) + total // 2) // total
        if threshold >> RANDOM_BITS_PER_SAMPLE:
            break
        thresholds.append(threshold)
    high = np.array([threshold >> 64 for threshold in thresholds] + [_LOW_64_BITS_MASK], dtype=np.uint64)
    low = np.array([threshold & _LOW_64_BITS_MASK for threshold in thresholds] + [_LOW_64_BITS_MASK], dtype=np.uint64)
    bins = np.arange(1 << GUIDE_TABLE_INDEX_BITS, dtype=np.uint64) << np.uint64(64 - GUIDE_TABLE_INDEX_BITS)
    guide: Any = np.searchsorted(high[:-1], bins, side="left").astype(np.int32)
    return ThresholdTable(high=high, low=low, guide=guide)


def _check_sigma(sigma: float) -> None:
    if not MIN_SIGMA <= sigma <= MAX_SIGMA:
        raise ValueError(f"sigma must be between {MIN_SIGMA:g} and {MAX_SIGMA:g}, not {sigma}")


@lru_cache(maxsize=8)
def discrete_gaussian(sigma: float) -> ThresholdTable:
    """Return the table of ``P(k) ~ exp(-k**2 / (2 sigma**2))`` (Canonne, Kamath, Steinke 2020).

    Raises:
        ValueError: sigma is outside the range that tables support.
    """
    _check_sigma(sigma)
    twice_variance = Fraction(sigma) ** 2 * 2
    with_scale = _DECIMAL_CONTEXT.multiply(
        _DECIMAL_CONTEXT.exp(
            _DECIMAL_CONTEXT.divide(Decimal(-twice_variance.denominator), Decimal(twice_variance.numerator))
        ),
        Decimal(1 << _FIXED_POINT_BITS),
    )
    # p(k + 1) / p(k) = q**(2k + 1): the ratio itself falls by q**2 each time.
    ratio = int(with_scale)
    ratio_decay = ratio * ratio >> _FIXED_POINT_BITS
    weight = 1 << _FIXED_POINT_BITS
    weights = [1 << (_FIXED_POINT_BITS - 1)]
    while weight >> (_FIXED_POINT_BITS - _TAIL_CUTOFF_BITS):
        weight = weight * ratio >> _FIXED_POINT_BITS
        ratio = ratio * ratio_decay >> _FIXED_POINT_BITS
        weights.append(weight)
    return _table(weights)


@lru_cache(maxsize=8)
def skellam(sigma: float) -> ThresholdTable:
    """Return the table of the difference of two Poisson variables of mean ``sigma**2 / 2`` each.

    Raises:
        ValueError: sigma is outside the range that tables support.
    """
    _check_sigma(sigma)
    variance = Fraction(sigma) ** 2
    # P(k) ~ I_k(variance), by Miller's backward recurrence I_{k-1} = I_{k+1} + (2k / variance) I_k, normalized at the
    # end. It starts far enough out that the initial values do not matter.
    start = int(16 * sigma) + 64
    previous = 0
    current = 1 << _FIXED_POINT_BITS
    weights = []
    numerator = variance.numerator
    denominator = variance.denominator
    for k in range(start, 0, -1):
        weights.append(current)
        previous, current = current, previous + 2 * k * denominator * current // numerator
    weights.append(current // 2)
    weights.reverse()
    min_weight = weights[0] >> _TAIL_CUTOFF_BITS
    return _table([weight for weight in weights if weight > min_weight])
