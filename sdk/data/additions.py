"""Bring a partition up to date with its source, without moving an example to another device or to validation."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.sdk.data.datasets import VALIDATION_FRACTION, pool
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.splitting import fingerprints
from fleetfed.shared.data.splitting.places import declared_holdout, stretches
from fleetfed.shared.model.arrays import Array, blocks

_NEW: Final = -1
_VALIDATION: Final = -2

_Key = tuple[int, int]
"""The fingerprints of an example's input and of its target."""


def count_new(current: Sequence[Examples], earlier: Sequence[Examples]) -> int:
    """Return how many examples were added, or have another label."""
    now, before = (
        np.concatenate([fingerprints.combine(_fingerprints(part)) for part in parts]) for parts in (current, earlier)
    )
    return fingerprints.count_new(now, before)


class Additions:
    """Divides sources again whose examples were divided among devices and a validation set.

    Args:
        validation: the earlier validation set, to which all sources have contributed.
        rng: decides where new examples go.
    """

    def __init__(self, validation: Examples, rng: np.random.Generator) -> None:
        self._earlier_validation = validation
        self._unclaimed = _rows_by_key(validation)
        self._validation_inputs = _fingerprints(validation)[0]
        self._added: list[Examples] = []
        self._rng = rng

    def divide(self, current: Examples, earlier: Sequence[Examples]) -> list[Examples]:
        """Return the examples of the devices that share a source, given their ``earlier`` ones.

        A fifth of the new inputs goes to the validation set, unless they were cut from a log or a recording. An
        export with splits keeps its own.
        """
        inputs, targets = _fingerprints(current)
        candidates = [*enumerate(map(_rows_by_key, earlier)), (_VALIDATION, self._unclaimed)]
        owners = np.full(len(current), _NEW)
        for row, key in enumerate(zip(inputs.tolist(), targets.tolist(), strict=True)):
            for owner, unclaimed in candidates:
                if unclaimed.get(key):
                    unclaimed[key].pop()
                    owners[row] = owner
                    break
        known_inputs = np.concatenate([self._validation_inputs, *(_fingerprints(part)[0] for part in earlier)])
        is_single = np.ones(len(current), np.bool_) if current.places is None else ~current.places["cut"]
        unseen = np.flatnonzero((owners == _NEW) & is_single & ~np.isin(inputs, known_inputs))
        held_out = np.sort(self._rng.permutation(unseen)[: int(len(unseen) * VALIDATION_FRACTION)])
        if (is_declared := declared_holdout(current.places)) is not None:
            held_out = np.flatnonzero((owners == _NEW) & is_declared)
        owners[held_out] = _VALIDATION
        self._added.append(current.take(held_out))
        pieces = list(np.flatnonzero((owners == _NEW) & is_single)[:, None])
        if current.places is not None:
            pieces += (_separate_new(stretch, current.places, owners) for stretch in stretches(current.places))
        pieces = [piece for piece in pieces if len(piece)]
        for position, number in enumerate(self._rng.permutation(len(pieces))):
            owners[pieces[number]] = position % len(earlier)
        return [current.take(np.flatnonzero(owners == device)) for device in range(len(earlier))]

    def validation(self, *, has_all_sources: bool) -> Examples:
        """Return the new validation set. If `divide` got all sources, it lacks the examples that they have lost."""
        gone = [row for rows in self._unclaimed.values() for row in rows] if has_all_sources else []
        kept = np.delete(np.arange(len(self._earlier_validation)), gone)
        return pool([self._earlier_validation.take(kept), *self._added])


def _fingerprints(examples: Examples) -> tuple[fingerprints.Fingerprints, fingerprints.Fingerprints]:
    inputs = Dataset(examples.x, examples.y).fingerprints()
    return inputs, fingerprints.of_rows(blocks(examples.y)) if examples.y.size else np.zeros_like(inputs)


def _rows_by_key(examples: Examples) -> dict[_Key, list[int]]:
    inputs, targets = _fingerprints(examples)
    rows = defaultdict(list)
    for row, key in enumerate(zip(inputs.tolist(), targets.tolist(), strict=True)):
        rows[key].append(row)
    return rows


def _separate_new(stretch: NDArray[np.intp], places: Array, owners: NDArray[np.int64]) -> NDArray[np.intp]:
    """Return the new windows of a stretch that share no row with an earlier one, which may be held out."""
    new = stretch[owners[stretch] == _NEW]
    earlier = np.sort(places[stretch[owners[stretch] != _NEW]], order="last")
    starts = np.append(earlier["first"], np.iinfo(np.int64).max)
    next_starts = starts[np.searchsorted(earlier["last"], places["first"][new])]
    separate: NDArray[np.intp] = new[next_starts > places["last"][new]]
    return separate
