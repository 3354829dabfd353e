"""Detect drift: compare the fleet's data in each round with the data that the active release was trained on. Pure.

Devices send a data profile within their update (`fleetfed.shared.aggregate.profile`), so only its mean and variance
over the devices arrive here. Two distances are computed:

- labels: the total variation distance of the two histograms, which is the fraction of labels that changed class;
- inputs: for the channel that moved most, the 2-Wasserstein distance of two normal distributions with the channel's
  means and standard deviations, in units of its spread over the whole fleet. The larger of the old and the new spread
  is used, so that one broken sensor among n adds about 1 / sqrt(n) at most, whatever it reads.

A round that samples only some devices of a non-IID fleet has sampling noise. So each difference is first reduced by
`_DISCOUNTED_SAMPLING_STANDARD_ERRORS` standard errors. `bench/learning/drift.py` measures false alarms and misses.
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
from fleetfed.shared.wire.analytics import MAX_LABEL_HISTOGRAM_CLASSES, MAX_MEASURED_INPUT_CHANNELS, AnalyticsQuery

DRIFT_KEY: Final = "drift"
"""Name of the stored document, and of the drift in a round's report."""
_DISCOUNTED_SAMPLING_STANDARD_ERRORS: Final = 1.5
_MAX_POOLED_ROUNDS: Final = 5
"""The profile of a release is pooled from at most this many rounds."""
_MIN_INPUT_CHANNEL_STD_DEV: Final = 1e-4
"""Below this spread, the differences in a channel are mostly rounding errors."""


def profile_analytics(card: ModelCard) -> AnalyticsQuery:
    """Return the analytics query that asks for the data profile of a model."""
    return AnalyticsQuery(classes=min(card.classes, MAX_LABEL_HISTOGRAM_CLASSES), channels=len(_channel_names(card)))


def _channel_names(card: ModelCard) -> list[str]:
    inputs = (tensor for tensor in card.inputs if tensor.dtype == FLOAT32)
    return [
        f"{tensor.name}[{i}]" for tensor in inputs for i in range(min(tensor.shape[-1], MAX_MEASURED_INPUT_CHANNELS))
    ][:MAX_MEASURED_INPUT_CHANNELS]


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
        unsampled_fraction = 1 - summed.devices / max(population, summed.devices)
        sampling = unsampled_fraction / max(summed.devices - 1, 1)
        return cls(version=version, means=summed.means, variances=summed.variances, sampling=sampling)

    @classmethod
    def pool(cls, profiles: Sequence[DataProfile], *, version: int) -> Self:
        """Return the mean of the profiles of several rounds."""
        means = np.array([profile.means for profile in profiles])
        variances = np.mean([profile.variances for profile in profiles], axis=0) + means.var(axis=0)
        return cls(
            version=version,
            means=tuple(means.mean(axis=0).tolist()),
            variances=tuple(variances.tolist()),
            sampling=sum(profile.sampling for profile in profiles) / len(profiles) ** 2,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Drift:
    """The distance between a round's data and a release's training data.

    Attributes:
        release: The version number of the release.
        labels, inputs: The distances of the labels and of the inputs. Both are 0 for identical data.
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
    sampling_error = _DISCOUNTED_SAMPLING_STANDARD_ERRORS * np.sqrt(
        variances.max(axis=0) * (before.sampling + after.sampling)
    )
    moved = np.maximum(np.abs(means[1] - means[0]) - sampling_error, 0)

    changes = []
    # Class gains and losses would be equal, but subtracting the sampling error makes them differ, so take the larger.
    gains = (means[1] > means[0])[:classes]
    labels = float(max(moved[:classes][gains].sum(), moved[:classes][~gains].sum()))
    if labels > config.labels:
        index = int(moved[:classes].argmax())
        name = card.class_names[index] if card.class_names else str(index)
        group = f" (and every {classes}th class after it)" if card.classes > classes else ""
        changes.append(f"class {name}{group} went from {means[0, index]:.0%} to {means[1, index]:.0%} of the labels")

    centers, deviations = np.hsplit(means[:, classes:], 2)
    # The variance over all examples is the variance within a device plus that between the devices.
    spread = np.sqrt(deviations**2 + np.add(*np.hsplit(variances[:, classes:], 2))).max(axis=0)
    distances = np.hypot(*np.split(moved[classes:], 2)) / np.maximum(spread, _MIN_INPUT_CHANNEL_STD_DEV)
    inputs = float(distances.max(initial=0))
    if inputs > config.inputs:
        index = int(distances.argmax())
        old, new = (f"{centers[row, index]:.6g} ± {deviations[row, index]:.3g}" for row in (0, 1))
        changes.append(f"input {_channel_names(card)[index]} went from {old} to {new}")
    return Drift(release=before.version, labels=round(labels, 4), inputs=round(inputs, 4), changes=tuple(changes))


def without_values(text: str) -> str:
    """Remove the class shares and input statistics from the changes that `measure_drift` described in a text."""
    return re.sub(r" went from [^;,]*", " changed", text)


@dataclass(frozen=True, slots=True, kw_only=True)
class DriftLog:
    """The durable history of the fleet's data profiles and drift.

    Attributes:
        card: Digest of the model card that the profiles belong to.
        trained: Profiles of the last training rounds that do not belong to a release yet.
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
        self, profile: DataProfile, card: ModelCard, config: DriftConfig, *, active: int, kept_versions: Collection[int]
    ) -> DriftLog:
        """Add the profile of a round.

        A release gets the profile of the rounds that led to it. If there are none, as for a model that an operator
        published, it gets the first profile that is measured.

        Args:
            profile: The data profile of the round.
            card: The card of the model.
            config: The drift thresholds.
            active: The version that applications use.
            kept_versions: Versions that applications may use later.
        """
        trained = [*self.trained, profile][-_MAX_POOLED_ROUNDS:] if profile.version else list(self.trained)
        released = {stored.version: stored for stored in self.released if stored.version in (active, *kept_versions)}
        for version in sorted({active, *kept_versions} - released.keys()):
            release_profiles = [stored for stored in trained if stored.version <= version]
            released[version] = DataProfile.pool(release_profiles or [profile], version=version)
            trained = trained[len(release_profiles) :]
        drift = measure_drift(released[active], profile, card, config)
        streak = self.streak + 1 if drift.changes else 0
        if streak == 1:
            # The data has changed, so earlier rounds do not describe the next release's training data.
            trained = [stored for stored in trained if stored is profile]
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
