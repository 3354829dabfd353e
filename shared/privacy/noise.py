"""Deterministic integer noise: the same key produces the same noise on every machine.

The randomness is ChaCha20 (`secure.prg`); the distributions are exact to 128 bits (`tables`). Sampling uses no floating
point, so there are no gaps between representable numbers that could distinguish a value from its neighbor (Mironov
2012).

A discrete Gaussian wider than a table is the sum ``x + k y`` of two narrower ones. With ``s = 1 / hypot(k / sx, 1 /
sy)`` the sum's probabilities equal the wide Gaussian's times a factor within ``1 +- 2 exp(-2 pi**2 s**2)`` (Poisson
summation). Here ``s`` is at least 3.4, so the factor is within 2**-300 of one.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.privacy import tables
from fleetfed.shared.privacy.tables import GUIDE_TABLE_INDEX_BITS, ThresholdTable
from fleetfed.shared.secure.kdf import Label, derive
from fleetfed.shared.secure.prg import add_mask

MIN_SIGMA: Final = tables.MIN_SIGMA
MAX_SIGMA: Final = float(1 << 40)
MAX_SKELLAM_SIGMA: Final = 4 * tables.MAX_SIGMA
"""The sigma of a sum of sixteen draws from the widest table. Variances add, so it is four times the table's sigma."""

_FINE_NOISE_COMPONENT_SIGMA: Final = 4096.0
_COARSE_NOISE_COMPONENT_MULTIPLIER: Final = 1024
_SAMPLES_PER_BLOCK: Final = 1 << 15
_MAX_LINEAR_SEARCH_STEPS: Final = 3
_GUIDE_SHIFT_BITS: Final = np.uint64(64 - GUIDE_TABLE_INDEX_BITS)

Integers = NDArray[np.int64]


def discrete_gaussian(count: int, sigma: float, key: bytes) -> Integers:
    """Return ``count`` independent discrete Gaussian integers.

    Args:
        count: the number of samples.
        sigma: the scale parameter, 0.05 to 2**40. From 2 upward, it equals the standard deviation to many digits.
        key: 32 bytes, secret, used for nothing else.

    Raises:
        ValueError: sigma is out of range.
    """
    if not sigma <= MAX_SIGMA:
        raise ValueError(f"sigma must be at most 2**40, not {sigma}")
    total: Integers = np.zeros(count, dtype=np.int64)
    factor = 1
    draw = 0
    while sigma > tables.MAX_SIGMA:
        _add_samples(total, tables.discrete_gaussian(_FINE_NOISE_COMPONENT_SIGMA), _draw_key(key, draw), factor)
        sigma = (
            math.sqrt(sigma * sigma - _FINE_NOISE_COMPONENT_SIGMA * _FINE_NOISE_COMPONENT_SIGMA)
            / _COARSE_NOISE_COMPONENT_MULTIPLIER
        )
        factor = factor * _COARSE_NOISE_COMPONENT_MULTIPLIER
        draw = draw + 1
    _add_samples(total, tables.discrete_gaussian(sigma), _draw_key(key, draw), factor)
    return total


def skellam(count: int, sigma: float, key: bytes) -> Integers:
    """Return ``count`` independent Skellam integers of variance ``sigma**2``.

    Args:
        count: the number of samples.
        sigma: 0.05 to `MAX_SKELLAM_SIGMA`.
        key: 32 bytes, secret, used for nothing else.

    Raises:
        ValueError: sigma is out of range.
    """
    if not sigma <= MAX_SKELLAM_SIGMA:
        raise ValueError(f"sigma must be at most {MAX_SKELLAM_SIGMA:g}, not {sigma}")
    draws = max(1, math.ceil((sigma / tables.MAX_SIGMA) ** 2))
    table = tables.skellam(sigma / math.sqrt(draws))
    total: Integers = np.zeros(count, dtype=np.int64)
    for draw in range(draws):
        _add_samples(total, table, _draw_key(key, draw), 1)
    return total


def _draw_key(key: bytes, draw: int) -> bytes:
    return derive(key, Label.NOISE, b"draw" + draw.to_bytes(4, "little"))


def _add_samples(total: Integers, table: ThresholdTable, key: bytes, factor: int) -> None:
    """Add ``factor`` times fresh samples of the table to ``total``."""
    uniform = np.zeros(total.size, dtype=np.uint64)
    add_mask(uniform, derive(key, Label.NOISE, b"high"))
    signs = np.zeros(-(-total.size // 64), dtype=np.uint64)
    add_mask(signs, derive(key, Label.NOISE, b"sign"))
    bits = np.unpackbits(signs.astype("<u8", copy=False).view(np.uint8), bitorder="little")
    tied: list[int] = []
    for start in range(0, total.size, _SAMPLES_PER_BLOCK):
        part = uniform[start : start + _SAMPLES_PER_BLOCK]
        samples, ties = magnitudes(table, part)
        tied.extend(int(i) + start for i in ties)
        samples *= factor * (1 - 2 * bits[start : start + part.size].astype(np.int64))
        total[start : start + part.size] += samples
    if tied:
        _break_ties(total, table, uniform, bits, tied, key, factor)


def magnitudes(table: ThresholdTable, uniform: NDArray[np.uint64]) -> tuple[Integers, NDArray[np.int64]]:
    """For each number, count the thresholds that are at most that number in the upper 64 bits, and report ties.

    Args:
        table: the distribution's table.
        uniform: the upper 64 bits of uniform 128-bit numbers.

    Returns:
        The magnitudes as int64, and the positions where a threshold has the same upper half, so that the lower half
        decides. About one in 2**40 is such a tie.
    """
    high = table.high
    counts = table.guide[uniform >> _GUIDE_SHIFT_BITS]
    pending = np.flatnonzero(high[counts] <= uniform)
    for _ in range(_MAX_LINEAR_SEARCH_STEPS):
        # Most searches end after a step or two.
        counts[pending] += counts[pending] < table.length
        pending = pending[high[counts[pending]] <= uniform[pending]]
        if not pending.size:
            break
    else:
        # The guide's last bins hold many thresholds of the tail, so finish with a binary search.
        counts[pending] = np.searchsorted(high[:-1], uniform[pending], side="right")
    ties = np.flatnonzero(high[np.maximum(counts - 1, 0)] == uniform)
    return counts.astype(np.int64), ties


def _break_ties(
    total: Integers,
    table: ThresholdTable,
    uniform: NDArray[np.uint64],
    bits: NDArray[np.uint8],
    tied: list[int],
    key: bytes,
    factor: int,
) -> None:
    """Break the ties with the lower halves of their numbers, which come from a separate stream."""
    low = np.zeros(max(tied) + 1, dtype=np.uint64)
    add_mask(low, derive(key, Label.NOISE, b"low"))
    for i in tied:
        sign = 1 - 2 * int(bits[i])
        guessed = int(magnitudes(table, uniform[i : i + 1])[0][0])
        exact = table.magnitude(int(uniform[i]) << 64 | int(low[i]))
        total[i] += factor * sign * (exact - guessed)
