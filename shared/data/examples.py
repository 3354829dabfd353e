"""The one type for examples: a reader's batch, a whole source, or a device's part of a partition."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.shared.data.config import SAMPLE_WEIGHT_NAME
from fleetfed.shared.data.splitting.fingerprints import Fingerprints
from fleetfed.shared.data.splitting.places import PLACES_ARRAY_NAME, attach
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import Array, join
from fleetfed.shared.system.files import private_opener


@dataclass(frozen=True, slots=True, eq=False)
class Examples:
    """Examples along the first axis of each array.

    Attributes:
        inputs: one array for each input of the model. A single input may have any name.
        labels: the labels; a structured array for several outputs; None for none.
        columns: names of the table columns that the examples were read from, in order; empty for arrays.
        w: the sample weights; a structured array for weights by output; None for none.
        origins: for each example, the entry of `sources.read_fingerprints` that it comes from; None if unknown.
        places: the `PLACE_DTYPE` of each example; None if each stands alone.
    """

    inputs: dict[str, Array]
    labels: Array | None
    columns: tuple[str, ...] = ()
    w: Array | None = None
    origins: Fingerprints | None = None
    places: Array | None = None

    @classmethod
    def of(cls, x: Array, y: Array, w: Array | None = None, places: Array | None = None) -> Examples:
        """Return examples from arrays in the form of `x` and `y`."""
        return cls({name: x[name] for name in x.dtype.names or ()} or {"x": x}, y, w=w, places=places)

    def __len__(self) -> int:
        return len(next(iter(self.inputs.values())))

    @property
    def x(self) -> Array:
        """The only input, or a structured copy of several."""
        return join(self.inputs) if len(self.inputs) > 1 else next(iter(self.inputs.values()))

    @property
    def y(self) -> Array:
        """The labels, in the shape (n, 0) if there are none."""
        return np.empty((len(self), 0), np.float32) if self.labels is None else self.labels

    @property
    def arrays(self) -> tuple[Any, ...]:
        """The examples as ``(x, y, sample_weight)``, with None for what is missing. They keep their places."""
        return attach((self.x, self.y if self.y.size else None, self.w), self.places)

    @property
    def nbytes(self) -> int:
        """The memory that the inputs, labels and weights take."""
        return sum(part.nbytes for part in (*self.inputs.values(), self.labels, self.w) if part is not None)

    def map(self, change: Callable[[Array], Array]) -> Examples:
        """Return the examples with a change applied to each array."""
        labels, w, origins, places = (
            None if part is None else change(part) for part in (self.labels, self.w, self.origins, self.places)
        )
        inputs = {name: change(part) for name, part in self.inputs.items()}
        return Examples(inputs, labels, self.columns, w, origins, places)

    def take(self, rows: Array | slice) -> Examples:
        """Return the chosen examples. A slice needs no copy."""
        return self.map(itemgetter(rows))

    def save(self, path: Path) -> None:
        """Write an ``.npz`` for a device or the coordinator. Other users cannot read a new file."""
        path.parent.mkdir(parents=True, exist_ok=True)
        arrays: dict[str, Any] = dict(self.inputs)
        for stem, values in (("y", self.y), (SAMPLE_WEIGHT_NAME, self.w)):
            if values is not None and values.size:
                arrays |= {f"{stem}_{name}": values[name] for name in values.dtype.names or ()} or {stem: values}
        if self.places is not None:
            arrays[PLACES_ARRAY_NAME] = self.places
        with open(path, "wb", opener=private_opener) as file:
            np.savez(file, **arrays)

    def count(self, where: str) -> int:
        """Return the number of examples, and check that all arrays have that length.

        Raises:
            DataError: the arrays differ in length, or are not arrays of examples.
        """
        others = {"labels": self.labels, "sample weights": self.w}
        return length_of(self.inputs | {name: part for name, part in others.items() if part is not None}, where)


def length_of(arrays: dict[str, Array], where: str) -> int:
    """Return the length that these arrays share. Raises like `Examples.count`."""
    if not all(part.ndim for part in arrays.values()):
        shapes = " and ".join(str(part.shape) for part in arrays.values())
        message = f"{where}: expected examples along the first axis, got shapes {shapes}"
        raise DataError(DataProblem.UNREADABLE, message)
    examples = len(next(iter(arrays.values())))
    for name, part in arrays.items():
        if len(part) != examples:
            raise DataError(
                DataProblem.UNREADABLE, f"{where}: found {examples} examples, but {name!r} has length {len(part)}"
            )
    return examples
