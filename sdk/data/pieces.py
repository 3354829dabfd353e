"""Partition windows or clips among devices so that no device trains on a row that another one holds out."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import numpy as np

from fleetfed.sdk.data.schemes import Indices, Labels
from fleetfed.shared.data.splitting.places import declared_holdout, stretches
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array

_PIECES_PER_DEVICE: Final = 2
"""With two pieces, a device can always hold out one."""


def partition(
    scheme: Callable[..., list[Indices]],
    labels: Labels,
    places: Array | None,
    devices: int,
    rng: np.random.Generator,
    *,
    minimum: int = 1,
) -> list[Indices]:
    """Apply a function of `schemes` to whole stretches and recordings, or to single examples if ``places`` is None.

    A stretch with more than half of a device's share is divided in time. Windows that span such a cut are dropped.
    The scheme divides only an export's training side. Each device gets held-out examples of the classes that it trains.

    Raises:
        ConfigError: there are not enough examples.
    """
    if places is None or devices < 1:
        return scheme(labels, devices, rng, minimum=minimum)
    if (is_held_out := declared_holdout(places)) is not None:
        training, held_out = np.flatnonzero(~is_held_out), np.flatnonzero(is_held_out)
        divided = partition(scheme, labels[training], places[training], devices, rng, minimum=minimum)
        added = [held_out[piece] for piece in _pieces(places[held_out], devices)]
        return _add_by_class([training[part] for part in divided], added, labels, rng)
    pieces = _pieces(places, devices)
    if len(pieces) < _PIECES_PER_DEVICE * devices:
        raise ConfigError(
            f"the data is too short to give {devices} devices two parts each that do not overlap. Use fewer devices"
        )
    enough = max(math.ceil(minimum / np.median([len(piece) for piece in pieces])), _PIECES_PER_DEVICE)
    parts = scheme(labels[[piece[0] for piece in pieces]], devices, rng, minimum=min(enough, len(pieces) // devices))
    return [np.sort(np.concatenate([pieces[number] for number in part])) for part in parts]


def _pieces(places: Array, devices: int) -> list[Indices]:
    max_size = max(len(places) // (_PIECES_PER_DEVICE * devices), 1)
    pieces = list(np.flatnonzero(~places["cut"])[:, None])
    for stretch in stretches(places):
        pieces += _divide(stretch, places, max_size)
    return pieces


def _add_by_class(
    parts: list[Indices], pieces: list[Indices], labels: Labels, rng: np.random.Generator
) -> list[Indices]:
    """Add the pieces of each class to the parts, in proportion to their examples of that class, or else of all."""
    owners = np.repeat(np.arange(len(parts)), list(map(len, parts)))
    owned_labels = labels[np.concatenate(parts)]
    piece_labels = labels[[piece[0] for piece in pieces]]
    added = [[part] for part in parts]
    for label in np.unique(piece_labels):
        numbers = rng.permutation(np.flatnonzero(piece_labels == label))
        candidates = owners[owned_labels == label] if label in owned_labels else owners
        positions = (np.arange(len(numbers)) * len(candidates) + rng.integers(len(candidates))) // len(numbers)
        for number, owner in zip(numbers, candidates[positions], strict=True):
            added[owner].append(pieces[number])
    return [np.sort(np.concatenate(each)) for each in added]


def _divide(stretch: Indices, places: Array, max_size: int) -> list[Indices]:
    """Return consecutive pieces of at most ``max_size`` examples that share no row."""
    in_time = stretch[np.argsort(places["last"][stretch], kind="stable")]
    pieces: list[Indices] = []
    for part in np.array_split(in_time, math.ceil(len(stretch) / max_size)):
        piece = part[places["first"][part] > places["last"][pieces[-1][-1]]] if pieces else part
        if len(piece):
            pieces.append(piece)
    return pieces
