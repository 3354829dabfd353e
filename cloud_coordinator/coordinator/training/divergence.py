"""Decide whether the model has diverged, from the scores of its versions. Pure.

Even in honest training on non-IID data, accuracy swings by thirty points in the first rounds. A round with few devices
may forget most classes and relearn them in the next. Rejecting such steps would almost stop learning. So divergence is
judged relative to the run's own history:

- The model holds a *level* once `SPAN` versions in a row have reached it (or all versions, if there are fewer). The
  highest level ever held counts, so a slow decay is noticed as well.
- A version is *low* if it lost more than half of that level's margin over chance, and more than the sampling error. The
  examples of one device are correlated, so they count as at most `_ALIKE`.
- A version is also low if it is 20 points below a level that `SPAN` versions have held, or 40 points below what two of
  the last `SPAN` have reached. This protects small fleets and short runs, whose sampling error hides any drop.
- The model has diverged at a low version whose drop is 1.5 times the largest earlier drop, and at the `LOW`-th low
  version in a row.
- A loss that is not finite, or ten times the largest seen before (or the loss of guessing), means immediate divergence.
  One device with odd or false data can do that to the mean over held-out examples, so only accuracy counts there.

*Chance* is the share of the most frequent class where the labels are known, as on a validation set, because always
predicting it scores that much. For the devices' held-out examples, whose labels nobody else knows, it is one over the
number of classes. Where only a loss is known, or the task is regression, only the last rule applies.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Annotated, Final

from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire.fields import Count, Fraction

SPAN: Final = 5
"""Versions in a row that must reach a level before the model has held it."""
LOW: Final = 4
"""Low versions in a row that are divergence however much the run swings."""
LARGE_FALL: Final = 0.2
"""A drop in accuracy that counts however few devices measured it."""
_GUESSING: Final = 0.15
"""The part of the possible margin over chance below which a model only guesses."""
_BEYOND: Final = 1.5
_EXPLODES: Final = 10.0
_ERROR: Final = 2.0
"""Four standard errors of an accuracy near one half, times the root of the number of examples."""
_ALIKE: Final = 5


class MeasuredOn(StrEnum):
    """The data that a version was measured on; scores on different data are not compared."""

    NOTHING = "nothing"
    VALIDATION = "the validation set"
    HOLDOUT = "the devices' held-out examples"
    TRAINING = "the devices' training examples"


@dataclass(frozen=True, slots=True, kw_only=True)
class Quality:
    """The measured quality of one version.

    Attributes:
        version: Its number.
        on: The data that it was measured on.
        accuracy: None where only the loss is known.
        loss: Mean over the examples, perhaps infinite or not a number, or None where it does not count.
        examples: Number of examples.
        devices: Number of devices that the examples belong to, or 0 for a validation set.
        chance: Accuracy of always predicting the same class.
        guessing: Loss of a uniform prediction, ln(classes).
        confirmed: Whether enough masked sums report it that no single device can have made it up.
    """

    version: int
    on: MeasuredOn
    accuracy: float | None = None
    loss: float | None = None
    examples: int
    devices: int = 0
    chance: float
    guessing: float
    confirmed: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class VersionScore:
    """A version and its accuracy; 0 if only its loss was measured."""

    version: Count
    accuracy: Fraction


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """The measured history of one model's versions; durable.

    Attributes:
        on: The data that they were measured on.
        recent: The last `SPAN` versions, oldest first.
        level: The highest accuracy that the model has held.
        largest_fall: The largest drop in accuracy from one version to the next.
        largest_loss: The largest loss of any version.
        low: Low versions in a row, up to the last one.
    """

    on: MeasuredOn = MeasuredOn.NOTHING
    recent: Annotated[tuple[VersionScore, ...], Length(0, SPAN)] = ()
    level: Fraction = 0.0
    largest_fall: Fraction = 0.0
    largest_loss: Annotated[float, Range(0.0, 1e308)] = 0.0
    low: Count = 0

    @property
    def reached(self) -> float:
        """The accuracy that two recent versions have reached, so that one false score cannot raise it; or 0."""
        best_first = sorted((each.accuracy for each in self.recent), reverse=True)
        return best_first[1] if len(best_first) > 1 else 0.0

    @property
    def good(self) -> float:
        """The accuracy from which a version is good. While a model improves quickly, its level lags far behind."""
        return max(self.level, self.reached - LARGE_FALL / 2)

    @property
    def sound(self) -> tuple[int, ...]:
        """The recent versions, in the order in which they are to be restored.

        The latest good one comes first, because it keeps the most training.
        """
        good = [each.version for each in reversed(self.recent) if each.accuracy >= self.good]
        others = [each for each in self.recent if each.accuracy < self.good]
        return (*good, *(each.version for each in sorted(others, key=lambda each: (-each.accuracy, -each.version))))


@dataclass(frozen=True, slots=True)
class DivergenceVerdict:
    """The result of judging one more version.

    Attributes:
        standing: The standing with that version. It is unchanged if the model has diverged.
        divergence: What happened, for an operator, or empty for a good version.
    """

    standing: Standing
    divergence: str = ""


def judge(standing: Standing, quality: Quality) -> DivergenceVerdict:
    """Judge one more version of a model."""
    if quality.on is not standing.on:
        standing = Standing(on=quality.on)
    loss, usual = quality.loss or 0.0, max(quality.guessing, standing.largest_loss)
    if not math.isfinite(loss):
        return DivergenceVerdict(standing, f"the loss on {quality.on.value} is not finite")
    if standing.recent and loss > _EXPLODES * usual:
        return DivergenceVerdict(
            standing, f"the loss on {quality.on.value} is {loss:.3g}, but it had never exceeded {usual:.3g} before"
        )
    accuracy = quality.accuracy or 0.0
    lost = None if quality.accuracy is None else _lost_level(standing, quality, accuracy)
    if lost is not None and (lost - accuracy > _BEYOND * standing.largest_fall or standing.low + 1 >= LOW):
        fall = f"fell to {accuracy:.3f} from a stable level of {lost:.3f}"
        return DivergenceVerdict(standing, f"the accuracy on {quality.on.value} {fall}")
    recent = (*standing.recent, VersionScore(version=quality.version, accuracy=accuracy))[-SPAN:]
    held = min(each.accuracy for each in recent)
    before = standing.recent[-1].accuracy if standing.recent else accuracy
    return DivergenceVerdict(
        replace(
            standing,
            recent=recent,
            # While there are few versions, their level is only what they have in common so far.
            level=max(held, standing.level) if len(standing.recent) >= SPAN else held,
            largest_fall=max(standing.largest_fall, before - accuracy),
            largest_loss=max(standing.largest_loss, loss),
            low=0 if lost is None else standing.low + 1,
        )
    )


def is_guessing(accuracy: float, chance: float) -> bool:
    """Return whether an accuracy is hardly better than chance."""
    return accuracy < chance + _GUESSING * (1 - chance)


def _lost_level(standing: Standing, quality: Quality, accuracy: float) -> float | None:
    """Return the accuracy compared with which a version is low, or None if it is not."""
    if len(standing.recent) == 1 and not quality.confirmed and not is_guessing(accuracy, quality.chance):
        # The only earlier score may be a lie.
        return None
    error = _ERROR / math.sqrt(max(quality.examples, 1))
    is_held = len(standing.recent) == SPAN
    if _lost_half(standing, quality, accuracy) or (is_held and standing.level - accuracy > max(LARGE_FALL, error)):
        return standing.level
    return standing.reached if standing.reached - accuracy > max(2 * LARGE_FALL, error) else None


def _lost_half(standing: Standing, quality: Quality, accuracy: float) -> bool:
    # Assume at least two devices. With only one, no drop would be large enough, however many examples it has.
    independent = _ALIKE * max(quality.devices, 2) if quality.devices else quality.examples
    error = _ERROR / math.sqrt(max(min(quality.examples, independent), 1))
    half = (standing.level + quality.chance) / 2
    return standing.level > quality.chance and accuracy < min(half, standing.level - error)
