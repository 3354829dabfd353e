"""Identify examples by a CRC-32 of their content, regardless of their position in a file."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array

Fingerprints = NDArray[np.uint32]
"""One number for each example, shape (n,)."""

_BLOCK_EXAMPLES: Final = 1 << 16
_MAX_DUPLICATES_KEPT_TOGETHER: Final = 8
"""Up to this many copies of an example get the same draw."""


def of_records(records: Iterable[object]) -> Fingerprints:
    """Return the fingerprints of values that identify examples, such as a file's path, size and modification time."""
    return np.fromiter((zlib.crc32(repr(record).encode()) for record in records), dtype=np.uint32)


def of_rows(blocks: Iterable[Array]) -> Fingerprints:
    """Return the fingerprints of the rows of consecutive blocks, each of shape (k, ...)."""
    return np.fromiter(_row_checksums(blocks), dtype=np.uint32)


def _row_checksums(blocks: Iterable[Array]) -> Iterator[int]:
    for block in blocks:
        for row in np.ascontiguousarray(block).reshape(len(block), -1).view(np.uint8):
            yield zlib.crc32(row.data)


def combine(parts: Iterable[Fingerprints]) -> Fingerprints:
    """Combine the fingerprints of each example's parts, such as its inputs, into one."""
    iterator = iter(parts)
    combined = next(iterator, np.empty(0, dtype=np.uint32))
    for part in iterator:
        combined = _mix(combined) ^ part
    return combined


def draw(fingerprints: Fingerprints, seed: int) -> Fingerprints:
    """Return a uniform random number for each example that depends only on its content and the seed.

    An input that occurs very often is a common value, such as a combination of a few switches, and not one example. Its
    copies beyond `_MAX_DUPLICATES_KEPT_TOGETHER` get independent draws, so that no holdout set takes all of them.
    """
    draws = _mix(fingerprints ^ _mix(np.array([seed], dtype=np.uint32)))
    ordered = np.sort(draws)
    if (ordered[_MAX_DUPLICATES_KEPT_TOGETHER:] == ordered[:-_MAX_DUPLICATES_KEPT_TOGETHER]).any():
        order = np.argsort(draws, kind="stable")
        for start in range(0, len(draws), _BLOCK_EXAMPLES):
            block = ordered[start : start + _BLOCK_EXAMPLES]
            copy = (np.arange(start, start + len(block)) - np.searchsorted(ordered, block)).astype(np.uint32)
            draws[order[start : start + _BLOCK_EXAMPLES]] = np.where(
                copy < _MAX_DUPLICATES_KEPT_TOGETHER, block, _mix(block + copy)
            )
    return draws


def count_new(current: Fingerprints, previous: Fingerprints) -> int:
    """Return how many examples are new; a further copy of a known example is new as well."""
    current, previous = np.sort(current), np.sort(previous)
    count = 0
    # Blocks limit the memory, because a device's main process calls this.
    for first in range(0, len(current), _BLOCK_EXAMPLES):
        values = current[first : first + _BLOCK_EXAMPLES]
        earlier_copies = np.arange(first, first + len(values)) - np.searchsorted(current, values)
        known_copies = np.searchsorted(previous, values, side="right") - np.searchsorted(previous, values)
        count += int(np.count_nonzero(earlier_copies >= known_copies))
    return count


def _mix(values: Fingerprints) -> Fingerprints:
    """Apply the finalizer of MurmurHash3: a CRC is linear, so similar examples have correlated CRCs."""
    mixed = values ^ (values >> np.uint32(16))
    for factor, shift in ((0x85EBCA6B, 13), (0xC2B2AE35, 16)):
        mixed *= np.uint32(factor)
        mixed ^= mixed >> np.uint32(shift)
    return mixed
