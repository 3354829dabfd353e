"""Limit the DP noise that reaches a model's weights. Pure.

The noise is proportional to the clip. So a plan lowers its clip until the model tolerates the noise of the expected
cohort. The step is scaled down if the actual cohort is noisier, or if the server optimizer amplifies the noise.

The inputs are the published model, the plan, who took part, and sums that already have their noise. The limit therefore
costs no privacy budget.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, Self

import numpy as np
from numpy.typing import NDArray

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import ClipState
from fleetfed.cloud_coordinator.coordinator.training.optimizers import Vector
from fleetfed.shared.aggregate.lanes import levels
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import read_weights, split_weights
from fleetfed.shared.model.untrained import is_untrained
from fleetfed.shared.patch.delta import rms
from fleetfed.shared.privacy.clipping import unrounded_norm
from fleetfed.shared.privacy.mechanism import total_sigma
from fleetfed.shared.wire.messages import TrainPurpose
from fleetfed.shared.wire.privacy import Privacy

_MAX_NOISE_TO_TRAINED_KERNEL_RATIO: Final = 0.25
"""A whole privacy budget may add this fraction of `NoiseTolerance.kernel_scale` as noise to a trained model."""
_MIN_KERNEL_TO_MODEL_RMS_RATIO: Final = 0.1
"""A kernel's rms counts as at least this fraction of all weights' rms, so that a zero kernel does not stop learning."""
_FROM_SCRATCH_NOISE_BUDGET_ROUNDS: Final = 30
"""Over this many rounds, a model that DP trains from scratch may get as much noise as its weights' rms."""
_MIN_ASSUMED_WEIGHT_RMS: Final = 0.02
"""Lets weights that start at zero move."""
_MAX_ESTIMATED_MOMENTUM: Final = 0.99
_CLIP_RELATIVE_TOLERANCE: Final = 1e-3
"""Two clips that differ by less than this fraction differ only by rounding."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EligibleFleet:
    """How many devices a round can select, and how many sites they belong to."""

    devices: int
    sites: int

    def selected_fraction(self, config: RoundConfig) -> float:
        """Return the share of these devices that a round selects. Each site's sum holds at most ``cohort_cap``."""
        capacity = config.selection.cohort_cap * max(self.sites, 1)
        return min(config.selection.fraction, capacity / max(self.devices, 1))


@dataclass(frozen=True, slots=True, kw_only=True)
class Cohort:
    """Who takes part in a DP round.

    Attributes:
        size: The number of devices, at least 1.
        sites: The number of sites that take part. Each site's gateway may add noise.
        fraction: The share of the fleet that a round selects.
    """

    size: int
    sites: int
    fraction: float

    @classmethod
    def expected(cls, config: RoundConfig, fleet: EligibleFleet) -> Self:
        """Return the cohort that these settings select if every device answers."""
        fraction = fleet.selected_fraction(config)
        size = max(round(fraction * fleet.devices), *config.minimum_contributors.values())
        sites = min(fleet.sites, size // config.aggregation.minimum_cohort)
        return cls(size=size, sites=max(sites, 1), fraction=fraction)

    def relative_noise(self, privacy: Privacy) -> float:
        """Return the deviation of the noise on one value of the mean update, as a multiple of the clip.

        A sketch does not change it, because each weight gets the noise of one slot.
        """
        return total_sigma(privacy, self.size, sites=self.sites) / privacy.clip / self.size

    def budget_rounds(self, privacy: Privacy) -> float:
        """Return the number of rounds in which a typical device spends its budget."""
        return privacy.max_participations / self.fraction


@dataclass(frozen=True, slots=True, kw_only=True)
class NoiseTolerance:
    """How much DP noise a model version tolerates.

    Attributes:
        weight_rms: The root mean square of the model's weights, without moving statistics.
        kernel_scale: The noise per weight at which the relative errors of all kernels add up to 1 in quadrature.
        least_noise: As in `ClipState`, and infinite for random weights.
        noisy_steps: As in `ClipState`.
    """

    weight_rms: float
    kernel_scale: float
    least_noise: float
    noisy_steps: int = 0

    @classmethod
    def of(cls, file: bytes, card: ModelCard, clips: ClipState | None = None) -> Self:
        """Return the tolerance of a model file. ``clips`` is its version's `ClipState`, if there is one."""
        weights = read_weights(file, card.table)
        weight_rms = rms(weights[_trainable_mask(card)])
        if clips is not None and clips.measured:
            # Clips are measured only without DP, so this model has been trained without noise.
            least_noise = 0.0
        elif clips is not None and clips.least_noise:
            least_noise = clips.least_noise
        elif not weight_rms or is_untrained(file, card):
            least_noise = math.inf
        else:
            least_noise = 0.0
        return cls(
            weight_rms=weight_rms,
            kernel_scale=_kernel_scale(weights, card, weight_rms),
            least_noise=least_noise,
            noisy_steps=clips.noisy_steps if clips else 0,
        )

    def largest_clip(self, privacy: Privacy, cohort: Cohort) -> float:
        """Return the largest clip whose noise the model tolerates, as an L2 norm in the units of the weights."""
        noise = cohort.relative_noise(privacy)
        rounds = cohort.budget_rounds(privacy)
        # The noise of the rounds is independent, so it grows with the square root of their number.
        trained = _MAX_NOISE_TO_TRAINED_KERNEL_RATIO * self.kernel_scale / math.sqrt(rounds)
        # The noise itself raises the rms, so a constant share of it would grow exponentially in a long run.
        from_scratch_rounds = max(min(rounds, _FROM_SCRATCH_NOISE_BUDGET_ROUNDS), self.noisy_steps)
        from_scratch = max(self.weight_rms, _MIN_ASSUMED_WEIGHT_RMS) / math.sqrt(from_scratch_rounds)
        # A noisier round must not overwrite what better rounds have taught, as when most budgets are spent.
        from_scratch *= min(1.0, self.least_noise / noise)
        return max(trained, from_scratch) / noise

    def least_noise_after(self, privacy: Privacy, cohort: Cohort) -> float:
        """Return the `ClipState.least_noise` of the version that this cohort trains."""
        return min(self.least_noise, cohort.relative_noise(privacy))


def clip_of(train: TrainPurpose) -> float:
    """Return the clip of a DP round, as an L2 norm in the units of the weights."""
    assert train.privacy is not None
    level = train.quantization.clips[0] / levels(train.quantization.bits)
    return level * unrounded_norm(train.privacy.clip, train.noised_coordinates)


def scale_to_fit(clip: float, largest: float) -> float:
    """Return the factor that lowers ``clip`` to ``largest``. It is exactly 1 unless the clip is clearly larger."""
    return largest / clip if clip > largest * (1 + _CLIP_RELATIVE_TOLERANCE) else 1.0


def optimizer_gain(mean: Vector, step: Vector, card: ModelCard) -> float:
    """Estimate the factor by which a server optimizer multiplies a round's noise, over this step and all later ones.

    A custom optimizer cannot be inspected, so every optimizer is treated as momentum. With momentum b and independent
    means, the sine of the angle between a mean and its step is b. A mean's total effect is then sqrt((1 + b) / (1 - b))
    times as large as one step. The result is exact for FedAvg with any learning rate.

    Args:
        mean, step: The optimizer's input and output, of shape (parameters,).
        card: The card of the model.
    """
    trainable = _trainable_mask(card)
    mean = mean[trainable]
    step = step[trainable]
    mean_rms = rms(mean)
    step_rms = rms(step)
    if not mean_rms or not step_rms:
        return 1.0
    cosine = float(np.mean(mean * step)) / mean_rms / step_rms
    momentum = min(math.sqrt(max(1 - cosine**2, 0.0)), _MAX_ESTIMATED_MOMENTUM)
    return step_rms / mean_rms * math.sqrt((1 + momentum) / (1 - momentum))


def _kernel_scale(weights: NDArray[np.float32], card: ModelCard, weight_rms: float) -> float:
    """Return `NoiseTolerance.kernel_scale`. The layers' errors add up, so a deep model tolerates less noise."""
    kernels = [tensor for tensor in split_weights(weights, card.table) if tensor.ndim > 1]
    if not kernels or not weight_rms:
        return weight_rms
    kernel_sizes = [max(rms(kernel.ravel()), _MIN_KERNEL_TO_MODEL_RMS_RATIO * weight_rms) for kernel in kernels]
    return 1 / math.sqrt(sum(1 / size**2 for size in kernel_sizes))


def _trainable_mask(card: ModelCard) -> NDArray[np.bool_]:
    """Return which values get noise. DP rounds leave the moving statistics unchanged."""
    is_trainable = [index not in card.statistics for index in range(len(card.tensors))]
    return np.repeat(is_trainable, [slot.size for slot in card.tensors])
