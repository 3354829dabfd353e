"""Decide which examples are held out. Pure.

An example that the user supplied whole is drawn by its content. Examples that FleetFed cut from one source overlap and
resemble each other, so whole stretches and blocks of time are drawn instead. The goals, in order of priority:

1. No row is on both sides. A window that spans a boundary is on neither.
2. Something is held out, if possible of each class, and each class still trains.
3. An example stays on its side as data arrives. If it must move, it moves to training, which inflates no score.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.data.splitting import fingerprints
from fleetfed.shared.data.splitting.fingerprints import Fingerprints
from fleetfed.shared.data.splitting.places import stretches
from fleetfed.shared.model.arrays import Array

Sides = NDArray[np.int8]
"""`TRAINING`, `HELD_OUT` or `UNUSED` for each example, shape (n,)."""
TRAINING: Final = 0
HELD_OUT: Final = 1
UNUSED: Final = 2

_WINDOWS_PER_BLOCK: Final = 3
"""A block of time is this many windows long. Shorter blocks lose more windows at their ends, and longer ones make the
held-out share of a short history uneven."""
_BLOCK_STEP: Final = math.sqrt(2) - 1
"""The fractional parts of its multiples are spread evenly, and align with no cycle of a machine."""
_MIN_HELD_OUT_SHARE: Final = 1 / 4
"""Of the fraction that should be held out."""
_MIN_TRAINING_SHARE: Final = 1 / 2
_MIN_TRAINING_SHARE_WITH_BLOCKS: Final = 2 / 3
"""Both are of the fraction that should train. Blocks need more, because a single cut is the alternative."""


def by_content(contents: Fingerprints, holdout: float, seed: int) -> Sides:
    """Draw each example by its fingerprint. With two examples or more, neither side is empty."""
    draws = fingerprints.draw(contents, seed)
    is_held_out = draws < np.uint32(holdout * 2**32)
    # In a secure round, one device without a held-out example hides the scores of its whole sum.
    is_held_out[draws.argmin()] = True
    if is_held_out.all():
        is_held_out[draws.argmax()] = False
    return np.where(is_held_out, HELD_OUT, TRAINING).astype(np.int8)


def by_place(places: Array, contents: Fingerprints, holdout: float, seed: int, normal: int | None = None) -> Sides:
    """Draw whole stretches of each class, and cut a class's only stretch in time.

    Args:
        places: the `PLACE_DTYPE` of each example.
        contents: the fingerprints of the examples that are not cut, in order.
        holdout: the fraction to hold out, above 0.
        seed: the seed of the draws.
        normal: the label that is held out first if no class has enough examples for both sides.

    Returns:
        The sides. Something trains. Nothing is held out only if all examples share a row, or there is only one.
    """
    sides: Sides = np.full(len(places), TRAINING, np.int8)
    is_whole = ~places["cut"]
    if is_whole.any():
        sides[is_whole] = by_content(contents, holdout, seed)
    labels_of_whole = set(places["label"][is_whole].tolist())
    all_stretches = stretches(places)
    by_label = defaultdict(list)
    for stretch in all_stretches:
        by_label[int(places["label"][stretch[0]])].append(stretch)
    for label, own in by_label.items():
        largest = max(own, key=len)
        if len(largest) <= (1 - _MIN_HELD_OUT_SHARE * holdout) * sum(map(len, own)):
            for stretch in _draw_stretches(places, own, holdout, seed):
                sides[stretch] = HELD_OUT
        elif label not in labels_of_whole:
            cut = _cut_in_time(places[largest], holdout, seed)
            # A brief fault would lose most of its windows to the gap.
            if np.mean(cut == TRAINING) >= _MIN_TRAINING_SHARE * (1 - holdout):
                sides[largest] = cut
    if HELD_OUT not in sides:
        all_stretches.sort(key=lambda stretch: (places["label"][stretch[0]] != normal, -len(stretch)))
        _hold_out_anything(sides, places, all_stretches, holdout)
    return sides


def _draw_stretches(places: Array, own: list[Array], holdout: float, seed: int) -> list[Array]:
    """Return the held-out ones among two or more stretches of a class, which are given oldest first."""
    draws = fingerprints.draw(places["stretch"][[stretch[0] for stretch in own]], seed) / 2**32
    sizes = np.array([len(stretch) for stretch in own])
    # Only older stretches count toward a stretch's limit, so a new one changes no earlier decision. The oldest
    # exceeds its limit, which is right: it has trained while it was the only one.
    limits = (1 - _MIN_TRAINING_SHARE * (1 - holdout)) * np.cumsum(sizes)
    drawn = []
    held_out_count = 0
    for index in np.flatnonzero(draws < holdout):
        if held_out_count + sizes[index] <= limits[index]:
            drawn.append(own[index])
            held_out_count += sizes[index]
    return drawn or [own[np.lexsort((draws, sizes > limits, sizes > limits[-1]))[0]]]


def _cut_in_time(places: Array, holdout: float, seed: int) -> Sides:
    """Hold out blocks of one stretch. If it is too short for blocks to give fair shares, hold out its end."""
    block_rows = _WINDOWS_PER_BLOCK * int((places["last"] - places["first"]).max() + 1)
    phase = fingerprints.draw(np.zeros(1, np.uint32), seed)[0] / 2**32
    # Blocks are counted from row 0, so they do not move when readings arrive or expire.
    begins_held_out, ends_held_out = (
        (places[edge] // block_rows * _BLOCK_STEP + phase) % 1 < holdout for edge in ("first", "last")
    )
    sides = _sides(~begins_held_out & ~ends_held_out, begins_held_out & ends_held_out)
    holds_out_enough = np.mean(sides == HELD_OUT) >= _MIN_HELD_OUT_SHARE * holdout
    trains_enough = np.mean(sides == TRAINING) >= _MIN_TRAINING_SHARE_WITH_BLOCKS * (1 - holdout)
    return sides if holds_out_enough and trains_enough else _cut_end(places, holdout)


def _cut_end(places: Array, holdout: float) -> Sides:
    """Hold out the end of one stretch, or nothing if all its examples share a row. New rows only delay the cut."""
    firsts = np.sort(places["first"])
    cuts = np.unique(firsts)
    earlier = np.searchsorted(np.sort(places["last"]), cuts)
    later = len(places) - np.searchsorted(firsts, cuts)
    possible = np.flatnonzero(earlier)
    if not len(possible):
        return np.full(len(places), TRAINING, np.int8)
    cut = cuts[possible[np.abs(later / (earlier + later) - holdout)[possible].argmin()]]
    return _sides(places["last"] < cut, places["first"] >= cut)


def _hold_out_anything(sides: Sides, places: Array, candidates: list[Array], holdout: float) -> None:
    """Cut the first stretch that can be cut. If none can, hold out the first, unless nothing else would train."""
    for stretch in candidates:
        sides[stretch] = _cut_end(places[stretch], holdout)
        if HELD_OUT in sides[stretch]:
            return
    if candidates and len(candidates[0]) < len(places):
        sides[candidates[0]] = HELD_OUT


def _sides(is_training: Array, is_held_out: Array) -> Sides:
    return np.select([is_training, is_held_out], [TRAINING, HELD_OUT], UNUSED).astype(np.int8)
