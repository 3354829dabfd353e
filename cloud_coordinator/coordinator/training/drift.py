"""Detect drift: compare the fleet's data in each round with the data that the active release was trained on. Pure.

Devices send a data profile within their update (`fleetfed.shared.aggregate.profile`), so only its mean and variance
over the devices arrive here. Two distances are computed:

- labels: the total variation distance of the two histograms, which is the fraction of labels that changed class;
- inputs: for the channel that moved most, the 2-Wasserstein distance of two normal distributions with the channel's
  means and standard deviations, in units of its spread over the whole fleet. The larger one of the old and the new
  spread counts, so that one broken sensor among n adds about 1 / sqrt(n) at most, whatever it reads.

A round that samples only some devices of a non-IID fleet has sampling noise. So each difference is first reduced by
`_SURE` standard errors. `bench/learning/drift.py` measures false alarms and misses.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final, Self

import numpy as np

from fleetfed.cloud_coordinator.coordinator.settings.rounds import DriftConfig
from fleetfed.shared.aggregate.profile import ProfileSum
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import FLOAT32
from fleetfed.shared.wire.analytics import MAX_CHANNELS, MAX_CLASSES, AnalyticsQuery

DRIFT: Final = "drift"
"""Name of the stored document, and of the drift in a round's report."""
_SURE: Final = 1.5
_POOLED: Final = 5
"""Most rounds whose profiles make up that of a release."""
_MIN_SPREAD: Final = 1e-4
"""Spread below which the differences of a channel are mostly rounding."""


def profile_analytics(card: ModelCard) -> AnalyticsQuery:
    """Return the analytics query that asks for the data profile of a model."""
    return AnalyticsQuery(classes=min(card.classes, MAX_CLASSES), channels=len(_channel_names(card)))


def _channel_names(card: ModelCard) -> list[str]:
    inputs = (each for each in card.inputs if each.dtype == FLOAT32)
    return [f"{each.name}[{i}]" for each in inputs for i in range(min(each.shape[-1], MAX_CHANNELS))][:MAX_CHANNELS]


@dataclass(frozen=True, slots=True, kw_only=True)
class DataProfile:
    """The data profile of the fleet, measured in one or more rounds.

    Attributes:
        version: The version that was trained on this data, or 0 for an evaluation round.
        means, variances: As in `ProfileSum`.
        sampling: The squared standard error of a mean, as a fraction of the variance between devices.
    """

    version: int
    means: tuple[float, ...]
    variances: tuple[float, ...]
    sampling: float

    @classmethod
    def of(cls, summed: ProfileSum, *, version: int, population: int) -> Self:
        """Return the profile of a round in a fleet of ``population`` devices. It is exact if all of them answered."""
        unheard = 1 - summed.devices / max(population, summed.devices)
        sampling = unheard / max(summed.devices - 1, 1)
        return cls(version=version, means=summed.means, variances=summed.variances, sampling=sampling)

    @classmethod
    def pool(cls, profiles: Sequence[DataProfile], *, version: int) -> Self:
        """Return the mean of the profiles of several rounds."""
        means = np.array([each.means for each in profiles])
        variances = np.mean([each.variances for each in profiles], axis=0) + means.var(axis=0)
        return cls(
            version=version,
            means=tuple(means.mean(axis=0).tolist()),
            variances=tuple(variances.tolist()),
            sampling=sum(each.sampling for each in profiles) / len(profiles) ** 2,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Drift:
    """The distance of a round's data from those of a release.

    Attributes:
        release: Its version.
        labels, inputs: The two distances, or 0 for the same data.
        changes: For each distance beyond its limit, the largest change as text.
    """

    release: int
    labels: float
    inputs: float
    changes: tuple[str, ...] = ()


def measure_drift(before: DataProfile, after: DataProfile, card: ModelCard, config: DriftConfig) -> Drift:
    """Return how far the data have moved from a release's profile to a round's."""
    classes = profile_analytics(card).classes
    means = np.array([before.means, after.means])
    variances = np.array([before.variances, after.variances])
    chance = _SURE * np.sqrt(variances.max(axis=0) * (before.sampling + after.sampling))
    moved = np.maximum(np.abs(means[1] - means[0]) - chance, 0)

    changes = []
    # Without the allowance for sampling error, the gains of some classes equal the losses of the others.
    gains = (means[1] > means[0])[:classes]
    labels = float(max(moved[:classes][gains].sum(), moved[:classes][~gains].sum()))
    if labels > config.labels:
        at = int(moved[:classes].argmax())
        name = card.class_names[at] if card.class_names else str(at)
        group = f" (and every {classes}th class after it)" if card.classes > classes else ""
        changes.append(f"class {name}{group} went from {means[0, at]:.0%} to {means[1, at]:.0%} of the labels")

    centers, deviations = np.hsplit(means[:, classes:], 2)
    # The variance over all examples is the variance within a device plus that between the devices.
    spread = np.sqrt(deviations**2 + np.add(*np.hsplit(variances[:, classes:], 2))).max(axis=0)
    distances = np.hypot(*np.split(moved[classes:], 2)) / np.maximum(spread, _MIN_SPREAD)
    inputs = float(distances.max(initial=0))
    if inputs > config.inputs:
        at = int(distances.argmax())
        old, new = (f"{centers[row, at]:.6g} ± {deviations[row, at]:.3g}" for row in (0, 1))
        changes.append(f"input {_channel_names(card)[at]} went from {old} to {new}")
    return Drift(release=before.version, labels=round(labels, 4), inputs=round(inputs, 4), changes=tuple(changes))


def without_values(text: str) -> str:
    """Return a text in which each change that `measure_drift` described has no class shares or input statistics."""
    return re.sub(r" went from [^;,]*", " changed", text)


@dataclass(frozen=True, slots=True, kw_only=True)
class DriftLog:
    """The durable history of the fleet's data profiles and drift.

    Attributes:
        card: Digest of the model card that the profiles belong to.
        trained: Profiles of the last training rounds that no release has yet.
        released: Profiles of the releases.
        last: The drift in the last round that measured it.
        streak: The number of consecutive rounds, up to that one, with a distance above its limit.
        alarm: Whether the streak was long enough to report drift.
    """

    card: bytes = b""
    trained: tuple[DataProfile, ...] = ()
    released: tuple[DataProfile, ...] = ()
    last: Drift | None = None
    streak: int = 0
    alarm: bool = False

    def observe(
        self, profile: DataProfile, card: ModelCard, config: DriftConfig, *, active: int, kept: Collection[int]
    ) -> DriftLog:
        """Add the profile of a round.

        A release gets the profile of the rounds that led to it. If there are none, as for a model that an operator
        published, it gets the first one that is measured.

        Args:
            profile: The data profile of the round.
            card: The card of the model.
            config: The limits.
            active: The version that applications use.
            kept: Versions that they may use later.
        """
        trained = [*self.trained, profile][-_POOLED:] if profile.version else list(self.trained)
        released = {each.version: each for each in self.released if each.version in (active, *kept)}
        for version in sorted({active, *kept} - released.keys()):
            own = [each for each in trained if each.version <= version]
            released[version] = DataProfile.pool(own or [profile], version=version)
            trained = trained[len(own) :]
        drift = measure_drift(released[active], profile, card, config)
        streak = self.streak + 1 if drift.changes else 0
        if streak == 1:
            # The data has changed, so earlier rounds do not describe the next release's training data.
            trained = [each for each in trained if each is profile]
        return replace(
            self,
            trained=tuple(trained),
            released=tuple(released.values()),
            last=drift,
            streak=streak,
            alarm=streak >= config.rounds,
        )

    @property
    def warning(self) -> str:
        """The drift warning for operators, or an empty string if there is no alarm."""
        if not self.alarm or self.last is None:
            return ""
        return f"the devices' data have drifted since release {self.last.release}: {'; '.join(self.last.changes)}"
