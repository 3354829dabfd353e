"""Checks shared by examples and targets: finite values and the shape that the model expects."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.system import progress

Array = NDArray[Any]

BLOCK_VALUES: Final = 1 << 18
"""Values that are worked on at once, so that no temporary array is as large as the data."""


class ExamplesError(DataError):
    """Raised if single examples are unusable.

    Attributes:
        good: whether each example passed the check, shape (n,).
    """

    def __init__(self, problem: DataProblem, message: str, good: Array) -> None:
        super().__init__(problem, message)
        self.good = good

    def __reduce__(self) -> tuple[type[DataError], tuple[DataProblem, str]]:
        """Leave a child process without the array."""
        return DataError, (self.problem, str(self))


def blocks(values: Array) -> Iterator[Array]:
    """Yield views of consecutive examples, each with about `BLOCK_VALUES` values."""
    step = max(1, BLOCK_VALUES // max(1, math.prod(values.shape[1:])))
    for start in range(0, len(values), step):
        progress.advance()
        yield values[start : start + step]


def join(parts: Mapping[str, Array]) -> Array:
    """Return one structured array with a field for each part, shape (n,)."""
    first = next(iter(parts.values()))
    whole = np.empty(len(first), dtype=[(name, part.dtype, part.shape[1:]) for name, part in parts.items()])
    for name, part in parts.items():
        whole[name] = part
    return whole


def identifier(name: str) -> str:
    """Return a name with only the characters that a signature allows."""
    return re.sub(r"[^a-zA-Z0-9_]+", "_", name)


def by_position(values: Any, examples: int, outputs: int = 0) -> Any:
    """Return a list with one array per output as a dict with the keys "0", "1" and so on, and anything else as it is.

    A list with as many rows as columns has a row for each example, unless the model has that many ``outputs``.
    """
    if not isinstance(values, list | tuple) or any(v is not None and np.shape(v)[:1] != (examples,) for v in values):
        return values
    if len(values) == examples and not examples == outputs > 1 and len(set(map(np.shape, values))) < 2:
        return values
    return {str(at): part for at, part in enumerate(values) if part is not None}


def output_named(key: str, outputs: Sequence[str]) -> str:
    """Return the name of the output that a key means: a name as Keras has it, or a position from `by_position`."""
    positions = {str(at): name for at, name in enumerate(outputs) if key not in outputs}
    return positions.get(key, identifier(key))


def part_of(values: Array, name: str) -> Array:
    """Return one field of a structured array. A plain array has only one part, and is returned as it is."""
    return values[name] if values.dtype.names else values


def passes(values: Array, test: Callable[[Array], Array]) -> NDArray[np.bool_]:
    """Return for each example whether all its values pass an elementwise test, shape (n,)."""
    found = [test(block).reshape(len(block), -1).all(axis=1) for block in blocks(values)]
    return np.concatenate([np.ones(0, dtype=np.bool_), *found])


def check_finite(values: Array, what: str) -> Array:
    """Check that these are numbers that are finite as float32; return them unchanged.

    Args:
        values: shape (n, ...), with examples along the first axis.
        what: a description of the values and their source, for messages.

    Raises:
        DataError: they are not numbers, or one of them is NaN, infinite or too large.
    """
    if values.dtype.kind not in "biuf":
        raise DataError(DataProblem.UNREADABLE, f"{what} has dtype {values.dtype}, expected numbers")
    if values.dtype.kind != "f":
        return values
    with np.errstate(over="ignore"):
        good = passes(values, lambda block: np.isfinite(block.astype(np.float32, copy=False)))
    if not good.all():
        others = int((~good).sum()) - 1
        message = (
            f"{what}: example {int(np.argmin(good)) + 1} of {len(values)} contains NaN, infinity or a number that is "
            f"too large{f' ({others + 1} examples are affected)' if others else ''}; remove the invalid examples or "
            "fill in the values"
        )
        raise ExamplesError(DataProblem.UNREADABLE, message, good)
    return values


def reshape_examples(values: Array, shape: tuple[int, ...]) -> Array | None:
    """Give each example a shape where only one arrangement is possible: flat rows, and axes of length 1; else None."""
    found = values.shape[1:]
    if found == (math.prod(shape),) or [n for n in found if n != 1] == [n for n in shape if n != 1]:
        return values.reshape((len(values), *shape))
    return None
