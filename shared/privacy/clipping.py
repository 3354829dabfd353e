"""Clip and round one device's update for differential privacy, to integers with an exactly bounded L2 norm.

The noise is calibrated to the norm of what is *sent*: integers on the plan's grid. Stochastic rounding can lengthen a
vector, with no useful worst-case bound. So the device first scales to a smaller norm. It then rounds, checks the norm
in integer arithmetic, and rounds again until the bound holds (Kairouz et al. 2021, "The Distributed Discrete Gaussian
Mechanism", section 4.1). The smaller norm depends only on the number of coordinates. The rounded vector meets the bound
with probability at least 1 - exp(-1/2), and nearly always if the quantization step is small relative to the values.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from fractions import Fraction
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.aggregate.lanes import Values
from fleetfed.shared.aggregate.quantize import Floats, Grid, NonFiniteDeltaError
from fleetfed.shared.errors import LocalProtocolError

_VALUES_PER_BLOCK: Final = 1 << 15
_MAX_ROUNDING_ATTEMPTS: Final = 64


@dataclass(frozen=True, slots=True, eq=False)
class Clipped:
    """One device's clipped and rounded update.

    Attributes:
        values: int16, shape (dimension,), within ``±grid.limit`` and the norm's bound.
        was_clipped: whether the delta exceeded the bound and was scaled down.
    """

    values: NDArray[np.int16]
    was_clipped: bool


def rounded_norm(norm: float, dimension: int) -> float:
    """Return the bound that a rounded vector meets with probability 1 - exp(-1/2) if it was within ``norm`` before.

    Kairouz et al. 2021, theorem 1, with ``beta = exp(-1/2)``. All norms are in quantization steps.
    """
    root = math.sqrt(dimension)
    return min(norm + root, math.sqrt(norm * norm + dimension / 4 + norm + root / 2))


def unrounded_norm(clip: float, dimension: int) -> float:
    """Return the largest norm that can still be rounded within ``clip``: the inverse of `rounded_norm`.

    Raises:
        ValueError: the quantization is too coarse for this many coordinates.
    """
    root = math.sqrt(dimension)
    inner = clip * clip + 0.25 - dimension / 4 - root / 2
    norm = max(clip - root, math.sqrt(inner) - 0.5 if inner > 0 else 0.0)
    if norm < 1:
        raise ValueError(
            f"the clipping norm ({clip:g} quantization levels) is below the rounding error for {dimension} values"
        )
    return norm


def clip_and_round(delta: Floats, grid: Grid, *, clip: float, rng: np.random.Generator) -> Clipped:
    """Scale a delta to the bound and round it to the plan's grid.

    Args:
        delta: float32 or float64, shape (dimension,). Not changed.
        grid: the plan's grid.
        clip: L2 bound of the result, in quantization steps.
        rng: randomness for the rounding. The guarantee does not depend on it.

    Raises:
        NonFiniteDeltaError: NaN or infinity in the delta.
        ValueError: wrong shape, or a clip that rounding alone would exceed.
        LocalProtocolError: even rounding toward zero exceeded the bound. This indicates a bug.
    """
    if delta.shape != (grid.dimension,) or delta.dtype.kind != "f":
        raise ValueError(
            f"`delta` has dtype {delta.dtype} and shape {delta.shape}; expected floats with shape ({grid.dimension},)"
        )
    max_norm = unrounded_norm(clip, grid.dimension)
    delta_squared_norm = 0.0
    for start, stop, v_max in grid.spans():
        for offset in range(start, stop, _VALUES_PER_BLOCK):
            part = delta[offset : min(offset + _VALUES_PER_BLOCK, stop)].astype(np.float64) * (grid.limit / v_max)
            delta_squared_norm += float(np.dot(part, part))
    if not math.isfinite(delta_squared_norm):
        raise NonFiniteDeltaError("the delta contains NaN or infinity")
    norm = math.sqrt(delta_squared_norm)
    scale = min(1.0, max_norm / norm) if norm else 1.0
    values = np.empty(grid.dimension, dtype=np.int16)
    max_squared_norm = math.floor(Fraction(clip) ** 2)
    for _ in range(_MAX_ROUNDING_ATTEMPTS):
        if _round(delta, grid, scale, values, rng) <= max_squared_norm:
            return Clipped(values=values, was_clipped=norm > max_norm)
    # Rounding toward zero never increases the norm. It is biased, but only one device in 10**14 gets here. Do not use
    # `assert` here: `_round` fills `values`, and `python -O` would remove the call.
    if _round(delta, grid, scale, values, None) > max_squared_norm:
        raise LocalProtocolError(
            f"the rounded delta exceeds the clipping norm ({clip:g}) even when scaled to norm {max_norm:g}"
        )
    return Clipped(values=values, was_clipped=norm > max_norm)


def squared_norm(values: Values) -> int:
    """Return the squared L2 norm of integers of up to 16 bits, exactly."""
    total = 0
    for offset in range(0, values.size, _VALUES_PER_BLOCK):
        part = values[offset : offset + _VALUES_PER_BLOCK].astype(np.int64)
        total += int(np.dot(part, part))
    return total


def _round(delta: Floats, grid: Grid, scale: float, values: NDArray[np.int16], rng: np.random.Generator | None) -> int:
    """Round into ``values``, stochastically or, without ``rng``, toward zero. Return the squared norm of the result."""
    limit = grid.limit
    for start, stop, v_max in grid.spans():
        factor = limit / v_max * scale
        for offset in range(start, stop, _VALUES_PER_BLOCK):
            end = min(offset + _VALUES_PER_BLOCK, stop)
            x = delta[offset:end].astype(np.float64) * factor
            np.clip(x, -limit, limit, out=x)
            if rng is None:
                np.trunc(x, out=x)
            else:
                x += rng.random(end - offset)
                np.floor(x, out=x)
                # In floating point, `limit` plus a random number below 1 may equal `limit` + 1.
                np.minimum(x, limit, out=x)
            values[offset:end] = x
    return squared_norm(values)
