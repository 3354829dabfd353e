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
from typing import Final, Protocol

import numpy as np

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import ClipState
from fleetfed.cloud_coordinator.coordinator.training.clips import has_suspect_weight, next_clips
from fleetfed.cloud_coordinator.coordinator.training.custom_optimizer import Strategy
from fleetfed.cloud_coordinator.coordinator.training.noise import (
    Cohort,
    NoiseTolerance,
    clip_of,
    optimizer_gain,
    scale_to_fit,
)
from fleetfed.cloud_coordinator.coordinator.training.optimizer_step import make_optimizer, optimizer_step
from fleetfed.cloud_coordinator.coordinator.training.optimizers import Vector
from fleetfed.cloud_coordinator.coordinator.training.server_state import ServerState
from fleetfed.cloud_coordinator.coordinator.training.sketch import damping, find_sparse, measure_decay
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring, check_partial
from fleetfed.shared.aggregate.lanes import Values
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.aggregate.quantize import Grid, mean_delta
from fleetfed.shared.control.limits import Limit
from fleetfed.shared.errors import FleetFedError, StorageError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.recipe import LABELED_PICTURE_WEIGHT, recipe_of
from fleetfed.shared.model.step import step_rms
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.patch.delta import PatchResult, make_patch, rms
from fleetfed.shared.round_scheme import Scheme, derive_ring, derive_scheme
from fleetfed.shared.secure.masking import body_size
from fleetfed.shared.wire.messages import Plan
from fleetfed.shared.wire.metric import Metric


class StepError(FleetFedError):
    """The round cannot produce a version. The message gives the reason."""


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
_MAX_RANDOM_RESIDUAL_TO_STEP_RATIO: Final = 0.3
"""A step with momentum is not a sketch, so its patch may need levels that are wider than the step's rms. The rounding
error then exceeds this ratio, and consists of progress that is still to be sent. Devices that ask for that progress
again would look as if they undid the sketch's noise."""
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
        optimizer: The name that `choose_optimizer` has returned.
        strategy: A server optimizer that overrides that one.
        max_step: The policy's ``largest_step``, or 0 for no bound. A larger step is scaled down to it.
        step_factor: The cooldown's factor (`RoundConfig.step_factor`). It scales the step that the round would take
            otherwise. The optimizer's state and the next clips are computed from the full update.
    """

    config: CoordinatorConfig
    optimizer: str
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
        moved: Root mean square of the change of the weights (`step_rms`), without Nesterov's momentum and before
            the cooldown. So the guard can compare the steps of all rounds.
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
    try:
        stages = _Stages(plan, base, settings)
        summed = sums.read(total, plan)
        mean = stages.weighted_mean(summed, robust)
        update = stages.damp(mean, summed)
        target = stages.apply_optimizer(update, summed)
        cooled = stages.cool_down(target)
        patched = stages.patch(cooled)
        clips = stages.next_clips(mean, summed, patched.result.file)
        state = stages.next_state(patched)
    except StorageError:
        raise
    except (ValueError, FleetFedError) as error:
        raise StepError(f"the round's sum cannot be applied: {error}") from error
    return Step(
        patched=patched.result,
        state=state,
        clips=clips,
        meta=summed.meta,
        moved=patched.rms_without_momentum / settings.step_factor,
        limits=tuple(limit for limit in _LIMITS_IN_ORDER if limit in stages.limits),
    )


@dataclass(frozen=True, slots=True, eq=False)
class _Target:
    """The step that a patch should take. ``without_momentum`` is None unless Nesterov's momentum has added to it.

    It is also None in a DP round, whose noise limit is computed for the step as a whole.
    """

    step: Vector
    without_momentum: Vector | None = None


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class _Patched:
    """A patch, and what later rounds need to know about it. See `Step.moved` and `ServerState`."""

    result: PatchResult
    rms_without_momentum: float
    is_residual_random: bool = True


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
        self._max_rms = settings.max_step * settings.step_factor if settings.max_step else math.inf
        self._optimizer = make_optimizer(
            settings.optimizer, settings.config.optimizer, base.state, plan.train.dimension, strategy=settings.strategy
        )
        # Some stages record their measurements in the clips' state, for later rounds.
        self._clips = base.clips

    def weighted_mean(self, summed: UsableSum, robust: MeanRule | None) -> Vector:
        """Return FedAvg's mean: the sum of the weighted updates, divided by the total weight. It may be a sketch."""
        if robust:
            return robust.mean(self._scheme.grid)
        weight = summed.meta.weight
        # A round in which no device has a label only lowers scores, so a full step would unlearn the objects.
        if recipe_of(self._card).weighs_labels and weight == summed.meta.count and self._scheme.grid.weight_cap > 1:
            weight *= LABELED_PICTURE_WEIGHT
        return mean_delta(summed.values, self._scheme.grid, weight=weight)

    def damp(self, mean: Vector, summed: UsableSum) -> Vector:
        """Expand the mean to full size, and shrink it if the noise of its sketch would outweigh its progress."""
        update = self._scheme.lift(mean)
        slots = self._plan.train.sketch
        # Under differential privacy, devices report nothing, and the noise determines the sketch.
        if self._plan.privacy is not None or not slots:
            return update
        card = self._card
        state = self._base.state
        decay = find_sparse(self._clips.undone, summed.values, slots, card)
        # The measurement follows the last patch's rounding error, which a cooldown makes too small to detect.
        if state.residual is not None and state.is_residual_random and self._settings.step_factor == 1:
            decay = measure_decay(decay, update, state.residual, slots, card)
        self._clips = replace(self._clips, undone=decay)
        if not self._clips.measured and card.metric is not Metric.ACCURACY:
            decay = replace(decay, assumed=_ASSUMED_FIRST_STEP_NOISE_DECAY)
        factor = damping(slots, card, decay)
        if self._clips.measured and factor < 1:
            self.limits.add(Limit.DAMPED)
        return _scaled(update, factor, card)

    def apply_optimizer(self, update: Vector, summed: UsableSum) -> _Target:
        """Return the server optimizer's step. With plain FedAvg, the step is the update."""
        if self._plan.privacy is not None:
            return _Target(self._private_step(update, summed))
        step = optimizer_step(update, self._optimizer, self._card)
        if not self._optimizer.has_accelerated:
            return _Target(step)
        return _Target(step, _scaled(update, self._settings.config.optimizer.learning_rate, self._card))

    def _private_step(self, update: Vector, summed: UsableSum) -> Vector:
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
        step = optimizer_step(update, self._optimizer, card)
        step_scale = scale_to_fit(clip * update_scale * optimizer_gain(update, step, card), largest_clip)
        if min(update_scale, step_scale) < 1:
            self.limits.add(Limit.NOISE_STEP)
        least_noise = tolerance.least_noise_after(plan.privacy, cohort)
        self._clips = replace(self._clips, least_noise=least_noise, noisy_steps=self._clips.noisy_steps + 1)
        return _scaled(step, step_scale, card)

    def cool_down(self, target: _Target) -> _Target:
        """Scale the step by the cooldown's factor."""
        cool = partial(_scaled, factor=self._settings.step_factor, card=self._card)
        if target.without_momentum is None:
            return _Target(cool(target.step))
        return _Target(cool(target.step), cool(target.without_momentum))

    def patch(self, target: _Target) -> _Patched:
        """Return the patch for a step, within the policy's ``largest_step`` and, if possible, within its budget."""
        if target.without_momentum is None:
            return self._patch_plain_step(target.step)
        result, change_rms, is_scaled = self._bounded_patch(target.step)
        if self._exceeds_budget(result):
            # The step without momentum is a sketch, so its patch is far smaller.
            self._optimizer.restart()
            return self._patch_plain_step(target.without_momentum)
        own_rms = _trained_rms(target.without_momentum, self._card)
        # A bound that trims only the momentum has cost nothing compared with FedAvg, so it is not reported.
        if is_scaled and own_rms > self._max_rms:
            self.limits.add(Limit.LARGEST_STEP)
        return _Patched(
            result=result,
            rms_without_momentum=min(own_rms, self._max_rms),
            is_residual_random=rms(result.residual) <= _MAX_RANDOM_RESIDUAL_TO_STEP_RATIO * change_rms,
        )

    def _patch_plain_step(self, step: Vector) -> _Patched:
        result, change_rms, is_scaled = self._bounded_patch(step)
        if is_scaled:
            self.limits.add(Limit.LARGEST_STEP if self._plan.privacy is None else Limit.LARGEST_DP_STEP)
        if self._exceeds_budget(result):
            self.limits.add(Limit.PATCH)
        return _Patched(result=result, rms_without_momentum=change_rms)

    def _bounded_patch(self, step: Vector) -> tuple[PatchResult, float, bool]:
        """Return a patch, the rms of the weights' change, and whether the policy's bound has scaled the step down."""
        max_rms = self._max_rms
        base = self._base
        card = self._card
        patch = partial(
            make_patch,
            bits=self._settings.config.patch.bits,
            budget=self._patch_budget(),
            sketches=self._scheme.sketches,
            kinds=card.kinds,
            frozen=not self._plan.train.training.live_statistics,
        )
        result = patch(base.file, step, card.table, residual=base.state.residual)
        scale = 1.0
        # The bound applies to the patched file, so rounding may need another pass.
        while (change_rms := step_rms(base.file, result.file, card.table, card.statistics)) > max_rms:
            scale *= _RESCALED_TO_MAX_STEP_RATIO * max_rms / change_rms
            result = patch(base.file, _scaled(step, scale, card), card.table)
        if not math.isfinite(change_rms):
            raise ValueError("the new weights would not be finite. Lower the learning rate.")
        if scale < 1:
            self._optimizer.restart()
        return result, change_rms, scale < 1

    def _exceeds_budget(self, result: PatchResult) -> bool:
        return not self._settings.config.patch.bits and len(result.patch) > self._patch_budget() > 0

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
        if summed.votes and has_suspect_weight(clips, summed.meta, self._card):
            self.limits.add(Limit.TOTAL_WEIGHT)
        return clips

    def next_state(self, patched: _Patched) -> ServerState:
        """Return the state to store with the new version."""
        return ServerState(
            name=self._settings.optimizer,
            optimizer=self._optimizer.state(),
            residual=patched.result.residual,
            is_residual_random=patched.is_residual_random,
        )


def _scaled(vector: Vector, factor: float, card: ModelCard) -> Vector:
    """Scale all but the moving statistics."""
    factors = [1.0 if i in card.statistics else factor for i in range(len(card.tensors))]
    return np.asarray(vector * np.repeat(factors, [slot.size for slot in card.tensors]))


def _trained_rms(vector: Vector, card: ModelCard) -> float:
    """Return the rms of a step as `step_rms` measures it, which counts moving statistics as unchanged."""
    squares = (np.square(vector[span]).sum() for i, span in enumerate(card.table.splits()) if i not in card.statistics)
    return math.sqrt(sum(squares) / len(vector))
