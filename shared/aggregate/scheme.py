"""The arithmetic of one round, which every tier derives from the signed plan and the model's tensors."""

from __future__ import annotations

from dataclasses import dataclass

from fleetfed.shared.aggregate.accumulator import Ring, RingNoise
from fleetfed.shared.aggregate.projection import Floats, Matrix, Subspace, check_projection
from fleetfed.shared.aggregate.quantize import Grid
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.messages import Mode, Plan
from fleetfed.shared.wire.projection import Projection


@dataclass(frozen=True, slots=True)
class Scheme:
    """The arithmetic of a round.

    Attributes:
        ring: lanes, meta words and limits; its dimension is that of the vectors that are sent.
        grid: the quantization grid of the coordinates that are sent.
        sizes: values of each tensor of the model.
        projection: the projection of these tensors, or None to send them whole.
    """

    ring: Ring
    grid: Grid
    sizes: tuple[int, ...] = ()
    projection: Projection | None = None

    def project(self, delta: Floats) -> Floats:
        """Return the numbers to send for an update, of shape (grid.dimension,): all of it without a projection."""
        return delta if self.projection is None else Subspace(self.projection, self.sizes).project(delta)

    def lift(self, mean: Matrix) -> Matrix:
        """Return the model's update for a mean of projected updates."""
        return mean if self.projection is None else Subspace(self.projection, self.sizes).lift(mean)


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
        if plan.evaluation and (plan.projection is not None or quantization.error_feedback):
            raise ValueError("an evaluation cannot be combined with a projection or with error feedback")
        traveling = (1,) * len(sizes) if plan.evaluation else sizes
        if plan.projection is not None:
            if plan.privacy is not None or quantization.error_feedback:
                raise ValueError("a projection cannot be combined with differential privacy or with error feedback")
            check_projection(plan.projection, sizes)
            traveling = plan.projection.sizes
        ring = Ring.of(
            traveling,
            bits=quantization.bits,
            lane_bits=quantization.lane_bits,
            weight_cap=quantization.weight_cap,
            noise=noise,
            most=plan.quorum.cohort_cap,
            metric=plan.metric,
            analytics=plan.analytics,
        )
        if plan.quorum.cohort_cap > ring.capacity:
            raise ValueError(f"cohort_cap {plan.quorum.cohort_cap} exceeds the ring's capacity of {ring.capacity}")
        grid = Grid(traveling, quantization.clips, quantization.bits, quantization.weight_cap)
    except ValueError as error:
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, str(error)) from error
    return Scheme(ring=ring, grid=grid, sizes=sizes, projection=plan.projection)


def _checked_noise(plan: Plan) -> RingNoise | None:
    """Return the noise that lanes need room for.

    Raises:
        ValueError: the plan's privacy parameters are invalid.
    """
    if plan.privacy is None:
        return None
    if plan.analytics is not None or plan.evaluation:
        raise ValueError(
            "a differentially private round cannot include analytics or evaluation, because no noise is added to them"
        )
    # Imported late, so that devices in rounds without differential privacy do not load it.
    from fleetfed.shared.privacy.mechanism import check_privacy, ring_noise

    check_privacy(plan)
    return ring_noise(plan.privacy)
