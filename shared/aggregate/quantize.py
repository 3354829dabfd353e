"""Quantize a device's float delta to the plan's scale, and turn the sum back into a mean.

Every device of a round rounds to the same grid. The plan fixes the clip ``v_max`` for each tensor, and the bits ``b``
for the whole model. The scale is ``s = (2**(b-1) - 1) / v_max``.

A device with weight ``w`` scales its delta by ``w / weight_cap`` *before* clipping, so its influence is bounded
whatever weight it claims. It sends ``v = floor(x * s + U)``, where ``U`` is uniform in [0, 1) and comes from its
private generator. This stochastic rounding is unbiased, and stays within ``±(2**(b-1) - 1)``.

The fleet's mean is ``sum(v) / s / (sum(w) / weight_cap)``. Values and weights are summed together, so no tier ever
needs one device's values or weight.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.aggregate.lanes import Values, levels
from fleetfed.shared.errors import LocalProtocolError

_CHUNK_COORDINATES: Final = 1 << 15
"""Apart from its results, quantization needs only three scratch vectors of this length."""

MIN_OUTLIER_TO_MAX_NORM_RATIO: Final = 0.25
"""An update whose norm is below this fraction of the grid's largest possible norm is never an outlier."""

_MIN_RMS_GRID_STEPS: Final = 1 / 8
_MIN_CLIP_THRESHOLD: Final = float(np.float32(1e-30))
_MAX_CLIP_THRESHOLD: Final = float(np.float32(1e30))
"""The plan's bounds on a clip; between them no scale overflows float32."""

Floats = NDArray[np.floating[Any]]


class NonFiniteDeltaError(LocalProtocolError):
    """The delta holds NaN or infinity: the device skips the round and sends nothing."""


@dataclass(frozen=True, slots=True)
class Grid:
    """The quantization grid: the integers that a round's plan lets a device send.

    Attributes:
        sizes: the number of coordinates in each tensor, in the weight table's order.
        clips: ``v_max`` of each tensor, 1e-30 to 1e30, in units of the weights. They are rounded to float32, as in a
            plan.
        bits: signed bits per coordinate, 2..16.
        weight_cap: largest weight that counts; 1 makes every device count the same.
    """

    sizes: tuple[int, ...]
    clips: tuple[float, ...]
    bits: int
    weight_cap: int = 1

    def __post_init__(self) -> None:
        levels(self.bits)
        if not self.sizes or min(self.sizes) < 1 or len(self.sizes) != len(self.clips):
            raise ValueError(
                f"expected nonempty tensors with one clipping threshold each (tensors: {len(self.sizes)}, "
                f"thresholds: {len(self.clips)})"
            )
        if self.weight_cap < 1:
            raise ValueError(f"weight_cap must be at least 1, not {self.weight_cap}")
        clips = tuple(float(np.float32(clip)) for clip in self.clips)
        if not all(_MIN_CLIP_THRESHOLD <= clip <= _MAX_CLIP_THRESHOLD for clip in clips):
            raise ValueError(f"clipping thresholds must be between {_MIN_CLIP_THRESHOLD} and {_MAX_CLIP_THRESHOLD}")
        object.__setattr__(self, "clips", clips)

    @property
    def dimension(self) -> int:
        """The total number of coordinates."""
        return sum(self.sizes)

    @property
    def limit(self) -> int:
        """Largest magnitude of one device's value."""
        return levels(self.bits)

    def spans(self) -> Iterator[tuple[int, int, float]]:
        """Yield (start, stop, clip) of each tensor in the flat vector."""
        start = 0
        for size, clip in zip(self.sizes, self.clips, strict=True):
            yield start, start + size, clip
            start += size


@dataclass(frozen=True, slots=True, eq=False)
class Quantized:
    """One device's contribution and what the coordinator needs to steer the next clips.

    Attributes:
        values: int8 (up to 8 bits) or int16, shape (dimension,), within ``±grid.limit``.
        clipped: per tensor, the number of coordinates whose magnitude exceeded the clip.
        log2_rms: per tensor, log2 of the root mean square of the weighted delta ``delta * w / weight_cap``, which the
            clip has to fit. The RMS is at least an eighth of a quantization step. Otherwise, devices on which a tensor
            does not change could shrink its clip for all others.
    """

    values: Values
    clipped: tuple[int, ...]
    log2_rms: tuple[float, ...]


def quantize(delta: Floats, grid: Grid, *, weight: int, rng: np.random.Generator) -> Quantized:
    """Round a delta to the plan's grid.

    Works through the tensors in steps of 32,768 coordinates; beyond its results it needs under 1 MB. Up to 8 bits it
    computes in float32: ``x * s`` is below 2**7 and off by at most 2**-17 grid steps, which is the only bias.
    From 9 bits on it computes in float64.

    Args:
        delta: float32 or float64, shape (dimension,): trained weights minus the round's base. Not changed.
        grid: the plan's grid.
        weight: w, 1..weight_cap; a device with more examples counts as weight_cap.
        rng: the device's private generator.

    Raises:
        NonFiniteDeltaError: NaN or infinity in the delta.
        ValueError: wrong shape or weight.
    """
    if delta.shape != (grid.dimension,) or delta.dtype.kind != "f":
        raise ValueError(
            f"the delta must be a vector of {grid.dimension} floats, got {delta.dtype} of shape {delta.shape}"
        )
    if not 1 <= weight <= grid.weight_cap:
        raise ValueError(f"weight must be between 1 and {grid.weight_cap}, not {weight}")
    limit = grid.limit
    share = weight / grid.weight_cap
    work_dtype: Any = np.float32 if grid.bits <= 8 else np.float64
    values: Values = np.empty(grid.dimension, dtype=np.int8 if grid.bits <= 8 else np.int16)
    scratch = np.empty(_CHUNK_COORDINATES, dtype=work_dtype)
    noise = np.empty(_CHUNK_COORDINATES, dtype=work_dtype)
    clipped = []
    log2_rms = []
    for start, stop, clip in grid.spans():
        scale = limit / clip
        clipped_count = 0
        sum_of_squares = 0.0
        for chunk_start in range(start, stop, _CHUNK_COORDINATES):
            chunk_stop = min(chunk_start + _CHUNK_COORDINATES, stop)
            x = scratch[: chunk_stop - chunk_start]
            u = noise[: chunk_stop - chunk_start]
            # Overflow to infinity is rejected below with a reason, which is more useful than the warning.
            with np.errstate(over="ignore", invalid="ignore"):
                np.multiply(delta[chunk_start:chunk_stop], share * scale, out=x, casting="same_kind")
                sum_of_squares += float(np.dot(x, x))
            if not np.isfinite(x).all():
                raise NonFiniteDeltaError("the delta contains NaN or infinity")
            np.abs(x, out=u)
            clipped_count += int(np.count_nonzero(u > limit))
            rng.random(out=u, dtype=work_dtype)
            np.clip(x, -limit, limit, out=x)
            x += u
            np.floor(x, out=x)
            # In floating point, `limit` plus a random number below 1 may equal `limit + 1`.
            np.minimum(x, work_dtype(limit), out=x)
            values[chunk_start:chunk_stop] = x
        clipped.append(clipped_count)
        # The RMS is in grid steps. Without the floor, an unchanged tensor would drag the fleet's mean RMS toward 0.
        rms = max(math.sqrt(sum_of_squares / (stop - start)), _MIN_RMS_GRID_STEPS)
        log2_rms.append(math.log2(rms) - math.log2(scale))
    return Quantized(values=values, clipped=tuple(clipped), log2_rms=tuple(log2_rms))


def mean_delta(total: Values, grid: Grid, *, weight: int) -> NDArray[np.float64]:
    """Return the fleet's mean delta from the sum of its values: ``sum(v) / s / (sum(w) / weight_cap)``.

    Only elementwise, correctly rounded float64 operations are used, so every platform gives the same bits.

    Args:
        total: summed values, signed integers of shape (dimension,).
        grid: the grid on which the values were quantized.
        weight: the summed weights, at least 1.

    Raises:
        ValueError: wrong shape or weight.
    """
    if total.shape != (grid.dimension,) or weight < 1:
        raise ValueError(
            f"averaging requires {grid.dimension} values and a positive weight, got shape {total.shape} and weight "
            f"{weight}"
        )
    mean = total.astype(np.float64)
    share = weight / grid.weight_cap
    for start, stop, clip in grid.spans():
        mean[start:stop] *= clip / grid.limit / share
    return mean
