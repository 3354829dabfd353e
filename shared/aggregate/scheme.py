"""The arithmetic of one round, which every tier derives from the signed plan and the model's tensors."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.aggregate.accumulator import Ring, RingNoise
from fleetfed.shared.aggregate.quantize import Floats, Grid
from fleetfed.shared.aggregate.sketch import CountSketch
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.messages import Mode, Plan

_LEAST_CLIP_SHARE: Final = 0.5
"""A slot that adds several values has no long tail, so it needs only this fraction of its tensor's clip."""
NO_TENSORS: Final = (1,)
"""The tensor sizes of a statistics round, which has no model."""


@dataclass(frozen=True, slots=True)
class Scheme:
    """The arithmetic of a round.

    Attributes:
        ring: lanes, meta words and limits; its dimension is that of the vectors that are sent.
        grid: the quantization grid of the coordinates that are sent.
        sketches: the sketch of each tensor, or empty if every value is sent.
        gains: the factor by which each tensor's sketch is multiplied before it is quantized.
        counts: the number of coordinates after those of the delta, which hold the counts of a DP round.
    """

    ring: Ring
    grid: Grid
    sketches: tuple[CountSketch, ...] = ()
    gains: tuple[float, ...] = ()
    counts: int = 0

    def sketch(self, delta: Floats) -> Floats:
        """Return the values to send, without any counts, for a delta of shape (parameters,)."""
        if not self.sketches:
            return delta
        parts = np.split(delta, np.cumsum([each.size for each in self.sketches])[:-1])
        return np.concatenate([each.apply(x) * g for each, x, g in zip(self.sketches, parts, self.gains, strict=True)])

    def lift(self, mean: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the unbiased estimate of the mean delta, of shape (parameters,), from the mean of the sent values."""
        mean = mean[: len(mean) - self.counts]
        if not self.sketches:
            return mean
        parts = np.split(mean, np.cumsum([each.slots for each in self.sketches])[:-1])
        return np.concatenate([each.lift(y / g) for each, y, g in zip(self.sketches, parts, self.gains, strict=True)])


def derive_scheme(plan: Plan, sizes: tuple[int, ...]) -> Scheme:
    """Return the scheme that a plan fixes for a model.

    Args:
        plan: the signed plan.
        sizes: coordinates of each tensor of the model.

    Raises:
        RemoteProtocolError: `WRONG_SHAPE`: plan and model do not fit each other, or the lanes could overflow.
    """
    quantization = plan.quantization
    try:
        if sum(sizes) != plan.dimension or len(quantization.clips) != len(sizes):
            raise ValueError(
                f"the plan has {plan.dimension} values and {len(quantization.clips)} clipping thresholds, "
                f"but the model has {sum(sizes)} values in {len(sizes)} tensors"
            )
        if max(quantization.statistics, default=0) >= len(sizes) or len(set(quantization.statistics)) == len(sizes):
            raise ValueError(
                f"the statistics tensors {quantization.statistics} are invalid for a model with {len(sizes)} tensors"
            )
        if (plan.mode is Mode.SECURE) != (plan.secure is not None):
            raise ValueError(f"a plan in {plan.mode} mode {'must' if plan.secure is None else 'must not'} use masking")
        noise = _checked_noise(plan)
        if plan.evaluation and plan.sketch:
            raise ValueError("an evaluation cannot be combined with a sketch")
        if (plan.statistics is None) != bool(plan.model_version):
            raise ValueError("a plan must have either a model or a statistics query")
        if plan.statistics and (plan.analytics or not plan.evaluation):
            raise ValueError("a statistics round must be an evaluation round without an analytics query")
        traveling = (1,) * len(sizes) if plan.evaluation else plan.sketch or sizes
        if counts := 0 if noise is None or plan.counts is None else plan.counts.size:
            traveling += (counts,)
        sketches = _sketches(plan, sizes)
        # The clips follow each tensor's rms, which this gain keeps. Differential privacy bounds the norm instead, which
        # the sketch itself keeps.
        gains = tuple(1.0 if plan.privacy else math.sqrt(each.slots / each.size) for each in sketches)
        ring = Ring.of(
            traveling,
            bits=quantization.bits,
            lane_bits=quantization.lane_bits,
            weight_cap=quantization.weight_cap,
            noise=noise,
            metric=plan.metric,
            analytics=plan.analytics,
            statistics=plan.statistics,
            checksum=bool(plan.sketch),
        )
        if plan.quorum.cohort_cap > ring.capacity:
            raise ValueError(f"cohort_cap {plan.quorum.cohort_cap} exceeds the ring's capacity of {ring.capacity}")
        shares = [max(gain, _LEAST_CLIP_SHARE) for gain in gains] or [1.0] * len(sizes)
        clips = tuple(clip * share for clip, share in zip(quantization.clips, shares, strict=True))
        grid = Grid(traveling, clips + clips[:1] * bool(counts), quantization.bits, quantization.weight_cap)
    except ValueError as error:
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, str(error)) from error
    return Scheme(ring=ring, grid=grid, sketches=sketches, gains=gains, counts=counts)


def _sketches(plan: Plan, sizes: tuple[int, ...]) -> tuple[CountSketch, ...]:
    """Return the sketch of each tensor, or nothing if the plan has none.

    Raises:
        ValueError: the plan's sketch does not fit the model or the other settings.
    """
    if not plan.sketch:
        return ()
    if len(plan.sketch) != len(sizes):
        raise ValueError(f"the plan has sketches for {len(plan.sketch)} tensors, but the model has {len(sizes)}")
    return tuple(
        CountSketch(seed=plan.model_sha256, tensor=i, size=size, slots=slots)
        for i, (size, slots) in enumerate(zip(sizes, plan.sketch, strict=True))
    )


def _checked_noise(plan: Plan) -> RingNoise | None:
    """Return the noise that lanes need room for.

    Raises:
        ValueError: the plan's privacy parameters are invalid.
    """
    if plan.privacy is None:
        return None
    if plan.analytics not in (None, AnalyticsQuery(counts=plan.counts)) or plan.evaluation:
        raise ValueError(
            "a differentially private round cannot include evaluation, or analytics other than counts, because "
            "no noise is added to them"
        )
    # Imported late, so that devices in rounds without differential privacy do not load it.
    from fleetfed.shared.privacy.mechanism import check_privacy, ring_noise

    check_privacy(plan)
    return ring_noise(plan.privacy)
