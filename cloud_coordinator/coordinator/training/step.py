"""Compute one step of the global model: from a round's sum to the next version's file, patch and clips. Pure.

The same inputs give the same bytes in every process, so a crash during a step costs only time. There is no clock, and
all randomness comes from a key. Floating point is elementwise float64 in a fixed order. Under differential privacy the
noise is added first, and no other code here sees the sum without it.

`take_step` runs these stages in order:

1. Form the weighted mean of the updates.
2. Damp it, if its sketch is too noisy.
3. Apply the server optimizer. In a DP round, limit the noise.
4. Scale the step by the cooldown.
5. Make the patch, with error feedback, and the file.
6. Choose the clips of the next round.

The next version is *defined* as the base with the patch applied, which is what every device will hold.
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
_LIMITS_IN_ORDER: Final = (
    Limit.LARGEST_STEP,
    Limit.LARGEST_DP_STEP,
    Limit.NOISE_STEP,
    Limit.DAMPED,
    Limit.PATCH,
    Limit.CLIPS,
    Limit.TOTAL_WEIGHT,
)
_RESCALED_TO_MAX_STEP_RATIO: Final = 0.95
_ASSUMED_FIRST_STEP_NOISE_DECAY: Final = 0.25
"""The noise decay that is assumed when damping a model's first step, before any is measured. Classifiers are exempt,
because their training removes far less of a sketch's noise."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class StepBase:
    """The version that a round started from.

    Attributes:
        file: The model file.
        card: The model card.
        state: The server's state.
        clips: The clips of the round's plan, with their state.
    """

    file: bytes
    card: ModelCard
    state: ServerState
    clips: ClipState


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class StepSettings:
    """The settings of one step.

    Attributes:
        config: The settings of the server optimizer, the clips and patches.
        strategy: A server optimizer that overrides the configured one.
        max_step: The policy's ``largest_step``, or 0 for no bound. A larger step is scaled down to it.
        step_factor: The cooldown's factor (`RoundConfig.step_factor`). It scales the step that the round would take
            otherwise. The optimizer's state and the next clips are computed from the full update.
    """

    config: CoordinatorConfig
    strategy: Strategy | None = None
    max_step: float = 0.0
    step_factor: float = 1.0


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
    base: StepBase,
    settings: StepSettings,
    robust: MeanRule | None = None,
    sums: SumReader = _EXACT_SUMS,
) -> Step:
    """Make the next version, by the stages that the module's docstring lists.

    Args:
        total: The sum over all committed contributors, at least one.
        plan: The plan of the round.
        base: The version that the round started from.
        settings: The settings of this step.
        robust: The robust aggregation rule over the gateways' sums, or None for the weighted mean.
        sums: Reads the total, and adds the noise in a DP round.

    Raises:
        StepError: The sum is impossible, or the optimizer produces a non-finite value.
        StorageError: The stored state is corrupt.
    """
    stages = _Stages(plan, base, settings)
    try:
        summed = sums.read(total, plan)
        mean = stages.weighted_mean(summed, robust)
        update = stages.damp(mean, summed)
        step, state = stages.apply_optimizer(update, summed)
        cooled = stages.cool_down(step)
        patched, change_rms = stages.make_patch(cooled)
        clips = stages.next_clips(mean, summed, patched.file)
    except StorageError:
        raise
    except (ValueError, FleetFedError) as error:
        raise StepError(f"the round's sum cannot be applied: {error}") from error
    return Step(
        patched=patched,
        state=replace(state, residual=patched.residual),
        clips=clips,
        meta=summed.meta,
        moved=change_rms / settings.step_factor,
        limits=tuple(limit for limit in _LIMITS_IN_ORDER if limit in stages.limits),
    )


class _Stages:
    """The stages of one step. Each vector is float64, and has the shape (parameters,) unless it is a sketch.

    Attributes:
        limits: The limits that the stages have applied so far.
    """

    def __init__(self, plan: Plan, base: StepBase, settings: StepSettings) -> None:
        self.limits = set[Limit]()
        self._plan = plan
        self._base = base
        self._card = base.card
        self._settings = settings
        self._scheme = scheme_for(plan, base.card)
        # Some stages record their measurements in the clips' state, for later rounds.
        self._clips = base.clips

    def weighted_mean(self, summed: UsableSum, robust: MeanRule | None) -> Vector:
        """Return FedAvg's mean: the sum of the weighted updates, divided by the total weight. It may be a sketch."""
        if robust:
            return robust.mean(self._scheme.grid)
        return mean_delta(summed.values, self._scheme.grid, weight=summed.meta.weight)

    def damp(self, mean: Vector, summed: UsableSum) -> Vector:
        """Expand the mean to full size, and shrink it if the noise of its sketch would outweigh its progress."""
        update = self._scheme.lift(mean)
        slots = self._plan.train.sketch
        # Under differential privacy, devices report nothing, and the noise determines the sketch.
        if self._plan.privacy is not None or not slots:
            return update
        card = self._card
        residual = self._base.state.residual
        decay = find_sparse(self._clips.undone, summed.values, slots, card)
        # The measurement follows the last patch's rounding error, which a cooldown makes too small to detect.
        if residual is not None and self._settings.step_factor == 1:
            decay = measure_decay(decay, update, residual, slots, card)
        self._clips = replace(self._clips, undone=decay)
        if not self._clips.measured and card.metric is not Metric.ACCURACY:
            decay = replace(decay, assumed=_ASSUMED_FIRST_STEP_NOISE_DECAY)
        factor = damping(slots, card, decay)
        if self._clips.measured and factor < 1:
            self.limits.add(Limit.DAMPED)
        return _scaled(update, factor, card)

    def apply_optimizer(self, update: Vector, summed: UsableSum) -> tuple[Vector, ServerState]:
        """Return the server optimizer's step and its new state. With plain FedAvg, the step is the update."""
        settings = self._settings
        name, optimizer = _make_optimizer(settings.config.optimizer, len(update), settings.strategy)
        # A changed optimizer starts without state, because the moments belong to the old one.
        if self._base.state.name == name:
            optimizer.restore(self._base.state.optimizer)
        if self._plan.privacy is None:
            step = _optimizer_step(update, optimizer, self._card)
        else:
            step = self._private_step(update, optimizer, summed)
        return step, ServerState(name=name, optimizer=optimizer.state())

    def _private_step(self, update: Vector, optimizer: ServerOptimizer | CustomOptimizer, summed: UsableSum) -> Vector:
        """Return a step with no more noise than FedAvg has at the largest clip that the model tolerates."""
        plan = self._plan
        card = self._card
        assert plan.privacy is not None
        cohort = Cohort(size=summed.meta.count, sites=summed.sites, fraction=plan.eligibility.fraction)
        tolerance = NoiseTolerance.of(self._base.file, card, self._clips)
        clip = clip_of(plan.train)
        largest_clip = tolerance.largest_clip(plan.privacy, cohort)
        # The update is scaled first, or the optimizer's moments would carry its noise into later rounds.
        update_scale = scale_to_fit(clip, largest_clip)
        update = _scaled(update, update_scale, card)
        # A custom optimizer may change its argument.
        step = _optimizer_step(update.copy(), optimizer, card)
        step_scale = scale_to_fit(clip * update_scale * optimizer_gain(update, step, card), largest_clip)
        if min(update_scale, step_scale) < 1:
            self.limits.add(Limit.NOISE_STEP)
        least_noise = tolerance.least_noise_after(plan.privacy, cohort)
        self._clips = replace(self._clips, least_noise=least_noise, noisy_steps=self._clips.noisy_steps + 1)
        return _scaled(step, step_scale, card)

    def cool_down(self, step: Vector) -> Vector:
        """Scale the step by the cooldown's factor."""
        return _scaled(step, self._settings.step_factor, self._card)

    def make_patch(self, step: Vector) -> tuple[PatchResult, float]:
        """Return the patch for a step, within the policy's ``largest_step``, and the rms of the weights' change."""
        base = self._base
        card = self._card
        bits = self._settings.config.patch.bits
        budget = self._patch_budget()
        max_rms = self._settings.max_step * self._settings.step_factor
        patch = partial(
            make_patch,
            bits=bits,
            budget=budget,
            sketches=self._scheme.sketches,
            kinds=card.kinds,
            frozen=not self._plan.train.training.live_statistics,
        )
        patched = patch(base.file, step, card.table, residual=base.state.residual)
        scale = 1.0
        # The bound applies to the patched file, so rounding may need another pass.
        while (change_rms := step_rms(base.file, patched.file, card.table, card.statistics)) > max_rms > 0:
            scale *= _RESCALED_TO_MAX_STEP_RATIO * max_rms / change_rms
            patched = patch(base.file, _scaled(step, scale, card), card.table)
        if not math.isfinite(change_rms):
            raise ValueError("the new weights would not be finite. Lower the learning rate.")
        if scale < 1:
            self.limits.add(Limit.LARGEST_STEP if self._plan.privacy is None else Limit.LARGEST_DP_STEP)
        if not bits and len(patched.patch) > budget > 0:
            self.limits.add(Limit.PATCH)
        return patched, change_rms

    def _patch_budget(self) -> int:
        """Return the size of a sketched update in bytes, which a patch must not exceed, or 0 without a sketch."""
        train = self._plan.train
        if train.coordinates >= train.dimension:
            return 0
        ring = self._scheme.ring
        # The budget excludes the analytics words, so that metrics and comparisons do not change the model.
        return body_size(ring.layout.n_words - ring.meta.words + replace(ring.meta, analytics=None).words)

    def next_clips(self, mean: Vector, summed: UsableSum, file: bytes) -> ClipState:
        """Return the clips of the next plan. Under differential privacy, the noise determines them instead."""
        if self._plan.privacy is not None:
            return self._clips
        clips = next_clips(
            self._clips,
            summed.meta,
            votes=summed.votes,
            mean=mean,
            weights=read_weights(file, self._card.table),
            train=self._plan.train,
            card=self._card,
            config=self._settings.config.clips,
        )
        if clips.at_ceiling:
            self.limits.add(Limit.CLIPS)
        if summed.votes and has_suspect_weight(clips, summed.meta):
            self.limits.add(Limit.TOTAL_WEIGHT)
        return clips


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
