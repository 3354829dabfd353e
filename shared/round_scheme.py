"""The arithmetic of one round, which every tier derives from the signed plan and the model's tensors."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.aggregate.accumulator import Ring, RingNoise
from fleetfed.shared.aggregate.lanes import WORD_BITS
from fleetfed.shared.aggregate.quantize import Floats, Grid
from fleetfed.shared.aggregate.sketch import CountSketch
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.messages import EvaluatePurpose, Mode, Plan, TrainPurpose

_MIN_SLOT_TO_TENSOR_CLIP_RATIO: Final = 0.5
"""A slot that sums several values has no long tail, so its clip can be reduced, but not below this fraction of its
tensor's clip."""


@dataclass(frozen=True, slots=True)
class Scheme:
    """The arithmetic of a round.

    Attributes:
        ring: lanes, meta words and limits; its dimension is that of the vectors that are sent.
        grid: the quantization grid of the coordinates that are sent.
        sketches: the sketch of each tensor, or empty if every value is sent.
        gains: the factor by which each tensor's sketch is multiplied before it is quantized.
        counts: the number of extra coordinates that follow the delta and hold the counts of a DP round.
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
        parts = np.split(delta, np.cumsum([sketch.size for sketch in self.sketches])[:-1])
        return np.concatenate(
            [sketch.apply(x) * g for sketch, x, g in zip(self.sketches, parts, self.gains, strict=True)]
        )

    def lift(self, mean: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the unbiased estimate of the mean delta, of shape (parameters,), from the mean of the sent values."""
        mean = mean[: len(mean) - self.counts]
        if not self.sketches:
            return mean
        parts = np.split(mean, np.cumsum([sketch.slots for sketch in self.sketches])[:-1])
        return np.concatenate(
            [sketch.lift(y / g) for sketch, y, g in zip(self.sketches, parts, self.gains, strict=True)]
        )


def derive_ring(plan: Plan, sizes: tuple[int, ...] = ()) -> Ring:
    """Return the ring of a plan with any purpose. Without training it has only meta words, and ``sizes`` is not used.

    Raises:
        RemoteProtocolError: as `derive_scheme`.
    """
    _check_masking(plan)
    bits, lane_bits = widths(plan)
    without_lanes = partial(Ring.of, (), bits=bits, lane_bits=lane_bits, weight_cap=1)
    match plan.purpose:
        case TrainPurpose():
            return derive_scheme(plan, sizes).ring
        case EvaluatePurpose(metric=metric, analytics=analytics):
            return without_lanes(metric=metric, analytics=analytics)
        case query:
            return without_lanes(query=query)


def widths(plan: Plan) -> tuple[int, int]:
    """Return the bits per value and per lane. Without training, the widths allow the largest cohort."""
    return (plan.train.quantization.bits, plan.train.quantization.lane_bits) if plan.trains else (2, WORD_BITS)


def _check_masking(plan: Plan) -> None:
    if (plan.mode is Mode.SECURE) != (plan.secure is not None):
        detail = f"a plan in {plan.mode} mode {'must' if plan.secure is None else 'must not'} use masking"
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)


def derive_scheme(plan: Plan, sizes: tuple[int, ...]) -> Scheme:
    """Return the scheme that a training plan fixes for a model.

    Args:
        plan: the signed plan.
        sizes: the number of values in each tensor of the model.

    Raises:
        RemoteProtocolError: `WRONG_SHAPE`: plan and model do not fit each other, or the lanes could overflow.
    """
    quantization = plan.train.quantization
    try:
        if sum(sizes) != plan.train.dimension or len(quantization.clips) != len(sizes):
            raise ValueError(
                f"the plan has {plan.train.dimension} values and {len(quantization.clips)} clipping thresholds, "
                f"but the model has {sum(sizes)} values in {len(sizes)} tensors"
            )
        if max(quantization.statistics, default=0) >= len(sizes) or len(set(quantization.statistics)) == len(sizes):
            raise ValueError(
                f"the statistics tensors {quantization.statistics} are invalid for a model with {len(sizes)} tensors"
            )
        _check_masking(plan)
        noise = _checked_noise(plan)
        sent_sizes = plan.train.sketch or sizes
        if counts := 0 if noise is None or plan.counts is None else plan.counts.size:
            sent_sizes += (counts,)
        sketches = _sketches(plan, sizes)
        # The clips follow each tensor's RMS, which this gain preserves. Differential privacy bounds the norm instead,
        # which the sketch already preserves.
        gains = tuple(1.0 if plan.privacy else math.sqrt(sketch.slots / sketch.size) for sketch in sketches)
        ring = Ring.of(
            sent_sizes,
            bits=quantization.bits,
            lane_bits=quantization.lane_bits,
            weight_cap=quantization.weight_cap,
            noise=noise,
            metric=plan.train.metric,
            analytics=plan.analytics,
            checksum=bool(plan.train.sketch),
        )
        if plan.quorum.cohort_cap > ring.capacity:
            raise ValueError(f"cohort_cap {plan.quorum.cohort_cap} exceeds the ring's capacity of {ring.capacity}")
        clip_fractions = [max(gain, _MIN_SLOT_TO_TENSOR_CLIP_RATIO) for gain in gains] or [1.0] * len(sizes)
        clips = tuple(clip * fraction for clip, fraction in zip(quantization.clips, clip_fractions, strict=True))
        grid = Grid(sent_sizes, clips + clips[:1] * bool(counts), quantization.bits, quantization.weight_cap)
    except ValueError as error:
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, str(error)) from error
    return Scheme(ring=ring, grid=grid, sketches=sketches, gains=gains, counts=counts)


def _sketches(plan: Plan, sizes: tuple[int, ...]) -> tuple[CountSketch, ...]:
    """Return the sketch of each tensor, or nothing if the plan has none.

    Raises:
        ValueError: the plan's sketch does not fit the model or the other settings.
    """
    if not plan.train.sketch:
        return ()
    if len(plan.train.sketch) != len(sizes):
        raise ValueError(f"the plan has sketches for {len(plan.train.sketch)} tensors, but the model has {len(sizes)}")
    return tuple(
        CountSketch(seed=plan.train.model_sha256, tensor=i, size=size, slots=slots)
        for i, (size, slots) in enumerate(zip(sizes, plan.train.sketch, strict=True))
    )


def _checked_noise(plan: Plan) -> RingNoise | None:
    """Return the noise that lanes need room for.

    Raises:
        ValueError: the plan's privacy parameters are invalid.
    """
    if plan.privacy is None:
        return None
    if plan.analytics not in (None, AnalyticsQuery(counts=plan.counts)):
        raise ValueError(
            "a differentially private round cannot include analytics other than counts, because "
            "no noise is added to them"
        )
    # Imported late, so that devices in rounds without differential privacy do not load it.
    from fleetfed.shared.privacy.mechanism import check_privacy, ring_noise

    check_privacy(plan)
    return ring_noise(plan.privacy)
