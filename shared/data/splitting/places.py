"""Record where in its source each example comes from, so that `holdout` can keep related examples together."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import ArrayLike

from fleetfed.shared.data.splitting import fingerprints
from fleetfed.shared.data.splitting.fingerprints import Fingerprints
from fleetfed.shared.model.arrays import Array, blocks

PLACE_DTYPE: Final = np.dtype(
    [("label", "<u4"), ("stretch", "<u4"), ("first", "<i8"), ("last", "<i8"), ("cut", "?"), ("held_out", "?")]
)
"""The place of one example.

- ``label`` is equal for the examples of one class.
- ``stretch`` identifies a labeled stretch, a recording or the copies of a picture within its class. Different
  stretches share no row.
- ``first`` and ``last`` are the example's first and last row, including a forecaster's target.
- ``cut`` is false for an example that is a whole file. Its stretch and its rows then mean nothing.
- ``held_out`` is true for an example in an export's split for validation or testing.
"""
PLACES_ARRAY_NAME: Final = "fleetfed_places"
"""The array of places in an ``.npz`` that a local fleet writes for its devices."""


class PlacedArrays(tuple[Any, ...]):
    """A tuple such as ``(x, y)`` that also has the `PLACE_DTYPE` of each example."""

    places: Array


def attach(arrays: tuple[Any, ...], places: Array | None) -> tuple[Any, ...]:
    """Return a tuple of examples that keeps their places when it is passed as data."""
    if places is None:
        return arrays
    placed = PlacedArrays(arrays)
    placed.places = places
    return placed


def of_stored(stored: Array) -> Array | None:
    """Return the places in an array from a file, which may lack ``held_out``; None if it holds something else."""
    if stored.dtype.descr not in (PLACE_DTYPE.descr, PLACE_DTYPE.descr[:-1]):
        return None
    places = np.zeros(stored.shape, PLACE_DTYPE)
    for name in stored.dtype.names or ():
        places[name] = stored[name]
    return places


def declared_holdout(places: Array | None) -> Array | None:
    """Return whether each example is held out by its export; None unless the examples are on both sides."""
    if places is None or places["held_out"].all() or not places["held_out"].any():
        return None
    return places["held_out"]


def have_splits_or_copies(parts: Sequence[Array]) -> bool:
    """Return whether the places of a source's parts come from an export's splits or copies.

    Otherwise, a source has places only if something was cut into several rows.
    """
    return any(part["held_out"].any() for part in parts) or (
        bool(parts) and not any(part["last"].any() for part in parts)
    )


def of_windows(last: Array, length: int, *, label: ArrayLike = 0, stretch: ArrayLike = 0) -> Array:
    """Return the places of windows of ``length`` rows that end in the rows ``last``, of shape (n,)."""
    places = np.zeros(len(last), PLACE_DTYPE)
    places["cut"] = True
    places["label"] = label
    places["stretch"] = np.asarray(stretch).astype(np.uint32)
    places["first"] = last - length + 1
    places["last"] = last
    return places


def of_clips(x: Array, y: Array | None, files: Fingerprints) -> Array | None:
    """Return the places of clips, or None if each is a whole file. One clip counts as one row.

    A recording is identified by its first clip that is not silent. So it may be renamed, copied or continued.

    Args:
        x: the clips, of shape (n, ...). Those of one file are consecutive and in order.
        y: their class names, of shape (n,); None without labels.
        files: the fingerprint of each clip's file.
    """
    starts = np.flatnonzero(np.r_[True, files[1:] != files[:-1]])
    if len(starts) == len(x):
        return None
    sizes = np.diff(starts, append=len(x))
    has_sound = np.concatenate([block.reshape(len(block), -1).any(axis=1) for block in blocks(x)])
    onsets = [start + has_sound[start : start + size].argmax() for start, size in zip(starts, sizes, strict=True)]
    recordings = fingerprints.of_rows(x[onset][None] for onset in onsets)
    labels = 0 if y is None else fingerprints.of_records(y[starts].tolist()).repeat(sizes)
    places = of_windows(np.arange(len(x)) - starts.repeat(sizes), 1, label=labels, stretch=recordings.repeat(sizes))
    places["cut"] = (sizes > 1).repeat(sizes)
    return places


def stretches(places: Array) -> list[Array]:
    """Return the indices of each stretch's examples, oldest stretch first. An example that is not cut is in none."""
    cut = np.flatnonzero(places["cut"])
    keys = places["label"][cut].astype(np.uint64) << np.uint64(32) | places["stretch"][cut]
    order = np.argsort(keys, kind="stable")
    _, starts = np.unique(keys[order], return_index=True)
    groups = np.split(cut[order], starts)[1:]
    return sorted(groups, key=lambda group: (places["first"][group].min(), group[0]))
