"""Compute one step of the global model: from a round's sum to the next version's file, patch and clips. Pure.

The same inputs give the same bytes in every process, so a crash during a step costs only time. There is no clock, and
all randomness comes from a key. Floating point is elementwise float64 in a fixed order. Under differential privacy the
noise is added first, and no other code here sees the sum without it.

``mean -> damping or noise limit -> server optimizer -> cooldown -> patch (with error feedback) -> file``. The next
version is *defined* as the base with the patch applied, which is what every device will hold.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, Protocol

import msgpack
import numpy as np

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig, OptimizerConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import ClipState
from fleetfed.cloud_coordinator.coordinator.training.clips import has_suspect_weight, next_clips
from fleetfed.cloud_coordinator.coordinator.training.custom_optimizer import CustomOptimizer, StoredOptimizer, Strategy
from fleetfed.cloud_coordinator.coordinator.training.noise import (
    Cohort,
    NoiseTolerance,
    clip_of,
    optimizer_gain,
    scale_to_fit,
)
from fleetfed.cloud_coordinator.coordinator.training.optimizers import ServerOptimizer, Vector
from fleetfed.cloud_coordinator.coordinator.training.sketch import damping, find_sparse, measure_decay
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring, check_partial
from fleetfed.shared.aggregate.lanes import Values
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.aggregate.quantize import Grid, mean_delta
from fleetfed.shared.control.limits import Limit
from fleetfed.shared.errors import FleetFedError, StorageError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.step import step_rms
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.patch.delta import PatchResult, Weights, make_patch
from fleetfed.shared.round_scheme import Scheme, derive_ring, derive_scheme
from fleetfed.shared.secure.masking import body_size
from fleetfed.shared.wire.messages import Plan
from fleetfed.shared.wire.metric import Metric


class StepError(FleetFedError):
    """The round cannot produce a version. The message gives the reason."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ServerState:
    """The state that the server keeps from version to version.

    Attributes:
        optimizer: `ServerOptimizer.state`, or empty for the initial one.
        name: The name of the optimizer.
        residual: The rounding error of the last patch, float32 of shape (dimension,), or None.
    """

    optimizer: bytes = b""
    name: str = ""
    residual: Weights | None = None

    def encode(self) -> bytes:
        """Return the state as bytes for the blob store."""
        residual = b"" if self.residual is None else self.residual.astype("<f4").tobytes()
        packed = msgpack.packb([1, self.name, self.optimizer, residual], use_bin_type=True)
        assert isinstance(packed, bytes)
        return packed

    @classmethod
    def decode(cls, data: bytes) -> ServerState:
        """Decode the output of `encode`.

        Raises:
            StorageError: It is corrupt.
        """
        try:
            version, name, optimizer, residual = msgpack.unpackb(data, max_bin_len=len(data))
            if version != 1:
                raise StorageError(f"the stored server state has an unknown format version ({version})")
            values: Any = np.frombuffer(residual, dtype="<f4")
        except (ValueError, TypeError) as error:
            raise StorageError(f"the stored server state is corrupt: {error}") from error
        return cls(name=name, optimizer=optimizer, residual=values.astype(np.float32) if len(values) else None)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class UsableSum:
    """A round's sum, ready for computing the next version.

    Attributes:
        values: The summed update values. In a DP round they include all the noise.
        meta: The devices' summed reports. In a DP round they include noise.
        votes: The reports of each masked sum, or empty if every update was checked.
        sites: In a DP round, the number of sites that have contributed.
    """

    values: Values
    meta: MetaSum
    votes: Sequence[MetaSum] = ()
    sites: int = 1


class SumReader(ABC):
    """The only way to read the values of a round's sum."""

    @abstractmethod
    def read(self, total: PartialSum, plan: Plan) -> UsableSum:
        """Return the usable form of a round's sum.

        Raises:
            RemoteProtocolError: The sum is impossible.
        """


class ExactSums(SumReader):
    """Reads the sum of a round without differential privacy, and adds no noise.

    Args:
        votes: The meta words of each masked sum, or empty if every update was checked.
    """

    def __init__(self, votes: Sequence[MetaSum] = ()) -> None:
        self._votes = votes

    def read(self, total: PartialSum, plan: Plan) -> UsableSum:
        """Check the sum, and unpack it."""
        del plan
        return UsableSum(meta=check_partial(total), values=total.values(), votes=self._votes)


_EXACT_SUMS: Final = ExactSums()
_RESCALED_TO_MAX_STEP_RATIO: Final = 0.95
_ASSUMED_FIRST_STEP_NOISE_DECAY: Final = 0.25
"""The noise decay that is assumed when damping a model's first step, before any is measured. Classifiers are exempt,
because their training removes far less of a sketch's noise."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Step:
    """The result of a step.

    Attributes:
        patched: The new file, and the patch that leads to it.
        state: The server's state after the step.
        clips: The clips of the next plan.
        meta: The devices' summed reports.
        moved: Root mean square of the change of the weights (`step_rms`), divided by the cooldown's factor. So the
            steps of cooled rounds can be compared with all others.
        limits: The limits that scaled the step down or reduced its precision.
    """

    patched: PatchResult
    state: ServerState
    clips: ClipState
    meta: MetaSum
    moved: float
    limits: tuple[Limit, ...]


class MeanRule(Protocol):
    """An aggregation rule that replaces the weighted mean, such as `RobustMean`."""

    def mean(self, grid: Grid) -> Vector:
        """Return the delta, float64 of shape (grid.dimension,)."""


def scheme_for(plan: Plan, card: ModelCard) -> Scheme:
    """Return the quantization and sketch scheme of a plan's round for the model of ``card``.

    Raises:
        RemoteProtocolError: `WRONG_SHAPE`.
    """
    return derive_scheme(plan, tuple(slot.size for slot in card.tensors))


def ring_of(plan: Plan, card: ModelCard | None) -> Ring:
    """Return the ring of a plan's round. Only a training round needs the ``card``."""
    return derive_ring(plan, tuple(slot.size for slot in card.tensors) if card else ())


def take_step(
    total: PartialSum,
    *,
    plan: Plan,
    base: bytes,
    card: ModelCard,
    state: ServerState,
    clips: ClipState,
    config: CoordinatorConfig,
    robust: MeanRule | None = None,
    sums: SumReader = _EXACT_SUMS,
    strategy: Strategy | None = None,
    max_step: float = 0.0,
    step_factor: float = 1.0,
) -> Step:
    """Make the next version.

    Args:
        total: The sum over all committed contributors, at least one.
        plan: The plan of the round.
        base: The model file that the round started from.
        card: The model card of ``base``.
        state: The server state of the base version.
        clips: The clips of the plan, with their state.
        config: The settings of the server optimizer, the clips and patches.
        robust: The robust aggregation rule over the gateways' sums, or None for the weighted mean.
        sums: Reads the total, and adds the noise in a DP round.
        strategy: A server optimizer that overrides the configured one.
        max_step: The policy's ``largest_step``, or 0 for no bound. A larger step is scaled down to it.
        step_factor: The cooldown's factor (`RoundConfig.step_factor`). It scales the step that the round would take
            otherwise. The optimizer's state and the next clips are computed from the full update.

    Raises:
        StepError: The sum is impossible, or the optimizer produces a non-finite value.
        StorageError: The stored state is corrupt.
    """
    scheme = scheme_for(plan, card)
    # The patch budget excludes the analytics words, so that metrics and comparisons do not change the model.
    words = scheme.ring.layout.n_words - scheme.ring.meta.words + replace(scheme.ring.meta, analytics=None).words
    budget = body_size(words) if plan.train.coordinates < plan.train.dimension else 0
    try:
        usable = sums.read(total, plan)
        meta = usable.meta
        mean = robust.mean(scheme.grid) if robust else mean_delta(usable.values, scheme.grid, weight=meta.weight)
        vector = scheme.lift(mean)
        damped = False
        # Under differential privacy, devices report nothing, and the noise determines the grid and the sketch.
        adapts = plan.privacy is None
        if adapts and (slots := plan.train.sketch):
            decay = find_sparse(clips.undone, usable.values, slots, card)
            # The measurement follows the last patch's rounding error, which a cooldown makes too small to detect.
            if state.residual is not None and step_factor == 1:
                decay = measure_decay(decay, vector, state.residual, slots, card)
            clips = replace(clips, undone=decay)
            if not clips.measured and card.metric is not Metric.ACCURACY:
                decay = replace(decay, assumed=_ASSUMED_FIRST_STEP_NOISE_DECAY)
            factor = damping(slots, card, decay)
            vector = _scaled(vector, factor, card)
            damped = clips.measured and factor < 1
        name, optimizer = _make_optimizer(config.optimizer, plan.train.dimension, strategy)
        # A changed optimizer starts without state, because the moments belong to the old one.
        if state.name == name:
            optimizer.restore(state.optimizer)
        is_noise_limited = False
        if plan.privacy is None:
            step = _optimizer_step(vector, optimizer, card)
        else:
            cohort = Cohort(size=meta.count, sites=usable.sites, fraction=plan.eligibility.fraction)
            tolerance = NoiseTolerance.of(base, card, clips)
            step, is_noise_limited = _private_step(
                vector,
                optimizer,
                card,
                clip=clip_of(plan.train),
                largest_clip=tolerance.largest_clip(plan.privacy, cohort),
            )
            least_noise = tolerance.least_noise_after(plan.privacy, cohort)
            clips = replace(clips, least_noise=least_noise, noisy_steps=clips.noisy_steps + 1)
        moments = optimizer.state()
        step = _scaled(step, step_factor, card)
        max_step *= step_factor
        patch = partial(
            make_patch,
            bits=config.patch.bits,
            budget=budget,
            sketches=scheme.sketches,
            kinds=card.kinds,
            frozen=not plan.train.training.live_statistics,
        )
        patched = patch(base, step, card.table, residual=state.residual)
        scale = 1.0
        # The bound applies to the patched file, so rounding may need another pass.
        while (change_rms := step_rms(base, patched.file, card.table, card.statistics)) > max_step > 0:
            scale *= _RESCALED_TO_MAX_STEP_RATIO * max_step / change_rms
            patched = patch(base, _scaled(step, scale, card), card.table)
        if not math.isfinite(change_rms):
            raise ValueError("the new weights would not be finite. Lower the learning rate.")
        if adapts:
            weights = read_weights(patched.file, card.table)
            clips = next_clips(
                clips,
                meta,
                votes=usable.votes,
                mean=mean,
                weights=weights,
                train=plan.train,
                card=card,
                config=config.clips,
            )
    except StorageError:
        raise
    except (ValueError, FleetFedError) as error:
        raise StepError(f"the round's sum cannot be applied: {error}") from error
    limits = {
        Limit.LARGEST_STEP: scale < 1 and plan.privacy is None,
        Limit.LARGEST_DP_STEP: scale < 1 and plan.privacy is not None,
        Limit.NOISE_STEP: is_noise_limited,
        Limit.DAMPED: damped,
        Limit.PATCH: not config.patch.bits and len(patched.patch) > budget > 0,
        Limit.CLIPS: adapts and clips.at_ceiling,
        Limit.TOTAL_WEIGHT: adapts and bool(usable.votes) and has_suspect_weight(clips, meta),
    }
    return Step(
        patched=patched,
        state=ServerState(name=name, optimizer=moments, residual=patched.residual),
        clips=clips,
        meta=meta,
        moved=change_rms / step_factor,
        limits=tuple(limit for limit, applies in limits.items() if applies),
    )


def _scaled(vector: Vector, factor: float, card: ModelCard) -> Vector:
    """Scale all but the moving statistics."""
    factors = [1.0 if i in card.statistics else factor for i in range(len(card.tensors))]
    return np.asarray(vector * np.repeat(factors, [slot.size for slot in card.tensors]))


def _make_optimizer(
    config: OptimizerConfig, dimension: int, strategy: Strategy | None
) -> tuple[str, ServerOptimizer | CustomOptimizer]:
    """Return the server optimizer, and the name under which its state is kept."""
    if strategy is not None:
        return "", CustomOptimizer(strategy)
    if config.factory:
        return config.factory, StoredOptimizer.load(config.factory)
    return config.name.value, ServerOptimizer(config, dimension)


def _private_step(
    mean: Vector, optimizer: ServerOptimizer | CustomOptimizer, card: ModelCard, *, clip: float, largest_clip: float
) -> tuple[Vector, bool]:
    """Return a step with no more noise than FedAvg has at ``largest_clip``, and whether it was scaled down."""
    # The mean is scaled first, or the optimizer's moments would carry its noise into later rounds.
    mean_scale = scale_to_fit(clip, largest_clip)
    mean = _scaled(mean, mean_scale, card)
    # A custom optimizer may change its argument.
    step = _optimizer_step(mean.copy(), optimizer, card)
    step_scale = scale_to_fit(clip * mean_scale * optimizer_gain(mean, step, card), largest_clip)
    return _scaled(step, step_scale, card), min(mean_scale, step_scale) < 1


def _optimizer_step(vector: Vector, optimizer: ServerOptimizer | CustomOptimizer, card: ModelCard) -> Vector:
    """Update the weights with the optimizer. Moving statistics use the fleet's mean instead."""
    spans = card.table.splits()
    means = {i: vector[spans[i]].copy() for i in card.statistics}
    for i in means:
        vector[spans[i]] = 0
    step = optimizer.step(vector)
    for i, mean in means.items():
        step[spans[i]] = mean
    return step
