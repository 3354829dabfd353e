"""Decide whether the model has diverged, from the scores of its versions. Pure.

Even in honest training on non-IID data, accuracy swings by thirty points in the first rounds. A round with few devices
may forget most classes and relearn them in the next. Rejecting such steps would almost stop learning. So divergence is
judged relative to the run's own history:

- The model holds a *level* once `SPAN` versions in a row have reached it (or all versions, if there are fewer). The
  highest level ever held counts, so a slow decay is noticed as well.
- A version has *lost its level* if it lost more than half of that level's margin over chance, and more than the
  sampling error. The examples of one device are correlated, so they count as at most `_ALIKE`.
- So has a version that is 20 points below a level that `SPAN` versions have held, or 40 points below what two of the
  last `SPAN` have reached. This protects small fleets and short runs, whose sampling error hides any drop.
- The model has diverged at once if such a drop is 1.5 times the largest earlier one.
- A fall that lasts is not a swing, so the model has also diverged at the `LOW`-th *low* version in a row. A version is
  low if it has lost its level, is 20 points below what two versions reached before the fall, or has twice their error.
  The recent `Standing.swing` adds to these points, because two lucky versions are not a level. One false high score
  makes no version low, unless that version only guesses.
- A loss that is not finite, or ten times the largest seen before (or the loss of guessing), means immediate divergence.
  One device with odd or false data can do that to the mean over held-out examples, so only accuracy counts there.

*Chance* is the share of the most frequent class where the labels are known, as on a validation set, because always
predicting it scores that much. For the devices' held-out examples, whose labels nobody else knows, it is one over the
number of classes. Where only a loss is known, only the last rule applies.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import pairwise
from typing import Annotated, Final

from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.fields import Count, Fraction

SPAN: Final = 5
"""Versions in a row that must reach a level before the model has held it."""
LOW: Final = 4
"""Low versions in a row that are divergence however much the run swings."""
LARGE_FALL: Final = 0.2
"""A drop in accuracy that counts however few devices measured it."""
_GUESSING: Final = 0.15
"""The part of the possible margin over chance below which a model only guesses."""
_GUESSING_OF_TWO: Final = 0.02
"""The same margin in points, where one class has half of the examples or more."""
_ERROR_GROWS: Final = 2.0
_BEYOND: Final = 1.5
_EXPLODES: Final = 10.0
_SAMPLING: Final = 2.0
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
        accuracy: None for a model with another metric, or where only the loss is known.
        error: The score of a model whose metric is an error or a loss, or None. It is never from training examples.
        loss: Mean over the examples, perhaps infinite or not a number, or None where it does not count.
        examples: Number of examples.
        devices: Number of devices that the examples belong to, or 0 for a validation set.
        chance: Accuracy of always predicting the same class.
        guessing: Loss of a uniform prediction, ln(classes).
        confirmed: Whether enough masked sums report it that no single device can have made it up.
        is_pretrained: Whether an operator published the version with trained weights. Its score counts twice, because
            the first round may ruin the model before a second version can reach that score.
    """

    version: int
    on: MeasuredOn
    accuracy: float | None = None
    error: float | None = None
    loss: float | None = None
    examples: int
    devices: int = 0
    chance: float
    guessing: float
    confirmed: bool = True
    is_pretrained: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class VersionScore:
    """A version with its accuracy and its error. Each is 0 if it was not measured."""

    version: Count
    accuracy: Fraction
    error: Annotated[float, Range(0.0, 1e308)] = field(default=0.0, metadata=codec.SPARSE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """The measured history of one model's versions; durable.

    Attributes:
        on: The data that they were measured on.
        recent: The last `SPAN` versions that were not low, oldest first.
        level: The highest accuracy that the model has held.
        largest_fall: The largest drop in accuracy from the last of the `recent` versions.
        largest_loss: The largest loss of any version.
        low: Low versions in a row, up to the last one.
        lowered_by: The accuracy that `on_other_data` has subtracted in total.
    """

    on: MeasuredOn = MeasuredOn.NOTHING
    recent: Annotated[tuple[VersionScore, ...], Length(0, SPAN)] = ()
    level: Fraction = 0.0
    largest_fall: Fraction = 0.0
    largest_loss: Annotated[float, Range(0.0, 1e308)] = 0.0
    low: Count = 0
    lowered_by: float = field(default=0.0, metadata=codec.SPARSE)

    @property
    def reached(self) -> float:
        """The accuracy that two recent versions have reached, so that one false score cannot raise it; or 0."""
        best_first = sorted((each.accuracy for each in self.recent), reverse=True)
        return best_first[1] if len(best_first) > 1 else 0.0

    @property
    def reached_error(self) -> float:
        """The same for the error."""
        best_first = sorted(each.error for each in self.recent if each.error)
        return best_first[1] if len(best_first) > 1 else 0.0

    @property
    def swing(self) -> float:
        """The largest drop in accuracy among the recent versions, or 0."""
        drops = [before.accuracy - after.accuracy for before, after in pairwise(self.recent)]
        return max([0.0, *drops])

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

    @property
    def is_low(self) -> bool:
        """Whether the version is low or has diverged."""
        return bool(self.divergence or self.standing.low)


def judge(standing: Standing, quality: Quality) -> DivergenceVerdict:
    """Judge one more version of a model."""
    if quality.on is not standing.on:
        standing = Standing(on=quality.on)
    if explosion := loss_explosion(standing, quality):
        return DivergenceVerdict(standing, explosion)
    accuracy = quality.accuracy or 0.0
    lost = _lost_level(standing, quality)
    if lost is not None and lost - accuracy > _BEYOND * standing.largest_fall:
        fall = f"fell to {accuracy:.3f} from a stable level of {lost:.3f}"
        return DivergenceVerdict(standing, f"the accuracy on {quality.on.value} {fall}")
    fall = _fall(standing, quality, lost)
    if fall and standing.low + 1 >= LOW:
        return DivergenceVerdict(standing, f"{fall}, and has not recovered in {LOW} versions")
    before = standing.recent[-1].accuracy if standing.recent else accuracy
    standing = replace(
        standing,
        largest_fall=max(standing.largest_fall, before - accuracy),
        largest_loss=max(standing.largest_loss, quality.loss or 0.0),
    )
    if fall:
        # A low version must become neither the baseline nor the version to restore.
        return DivergenceVerdict(replace(standing, low=standing.low + 1))
    score = VersionScore(version=quality.version, accuracy=accuracy, error=quality.error or 0.0)
    scores = (score, score) if quality.is_pretrained else (score,)
    recent = (*standing.recent, *scores)[-SPAN:]
    held = min(each.accuracy for each in recent)
    # While there are few versions, their level is only what they have in common so far.
    level = max(held, standing.level) if len(standing.recent) >= SPAN else held
    return DivergenceVerdict(replace(standing, recent=recent, level=level, low=0))


def on_other_data(standing: Standing, earlier_score: float, quality: Quality) -> Standing:
    """Lower the standing by what a version has lost since it was last scored, which only the data can explain."""
    # Easier data undo this. Otherwise, noise would lower the level in every run.
    points = 0.0 if quality.accuracy is None else max(earlier_score - quality.accuracy, -standing.lowered_by)
    factor = min(max(1.0, (quality.error or 0.0) / earlier_score), _EXPLODES)
    recent = tuple(
        replace(score, accuracy=min(max(0.0, score.accuracy - points), 1.0), error=factor * score.error)
        for score in standing.recent
    )
    # A loss may grow with the square of the error.
    explained_loss = min(factor**2 * standing.largest_loss, quality.loss or 0.0)
    largest_loss = max(standing.largest_loss, explained_loss)
    return replace(
        standing,
        recent=recent,
        level=min(max(0.0, standing.level - points), 1.0),
        largest_loss=largest_loss,
        lowered_by=standing.lowered_by + points,
    )


def loss_explosion(standing: Standing, quality: Quality) -> str:
    """Return how a version's loss has exploded, or an empty string."""
    loss = quality.loss or 0.0
    usual = max(quality.guessing, standing.largest_loss)
    if not math.isfinite(loss):
        return f"the loss on {quality.on.value} is not finite"
    if standing.recent and loss > _EXPLODES * usual:
        return f"the loss on {quality.on.value} is {loss:.3g}, but it had never exceeded {usual:.3g} before"
    return ""


def is_guessing(accuracy: float, chance: float) -> bool:
    """Return whether an accuracy is hardly better than chance."""
    if chance >= 1 / 2:
        # A hard task with two classes may allow only a few points more.
        return accuracy < chance + _GUESSING_OF_TWO
    # With many classes, twice the chance is already progress.
    return accuracy < chance + _GUESSING * (1 - chance) and accuracy <= 2 * chance


def _fall(standing: Standing, quality: Quality, lost: float | None) -> str:
    """Return how a version is low, or an empty string. ``lost`` is the level that it has lost."""
    if quality.error is not None and 0 < _ERROR_GROWS * standing.reached_error < quality.error:
        return f"the model's error rose to {quality.error:.3g} from {standing.reached_error:.3g}"
    if quality.accuracy is None:
        return ""
    reached = standing.reached
    if is_guessing(quality.accuracy, quality.chance):
        reached = max((each.accuracy for each in standing.recent), default=0.0)
    allowed = max(LARGE_FALL + standing.swing, _sampling_error(LOW * quality.examples))
    if lost is None and reached - quality.accuracy <= allowed:
        return ""
    return f"the accuracy on {quality.on.value} fell to {quality.accuracy:.3f} from {lost or reached:.3f}"


def _lost_level(standing: Standing, quality: Quality) -> float | None:
    """Return the level that a version has lost, or None."""
    accuracy = quality.accuracy
    if accuracy is None:
        return None
    if len(standing.recent) == 1 and not quality.confirmed and not is_guessing(accuracy, quality.chance):
        # The only earlier score may be a lie.
        return None
    error = _sampling_error(quality.examples)
    is_held = len(standing.recent) == SPAN
    if _lost_half(standing, quality, accuracy) or (is_held and standing.level - accuracy > max(LARGE_FALL, error)):
        return standing.level
    return standing.reached if standing.reached - accuracy > max(2 * LARGE_FALL, error) else None


def _lost_half(standing: Standing, quality: Quality, accuracy: float) -> bool:
    # Assume at least two devices. With only one, no drop would be large enough, however many examples it has.
    independent = _ALIKE * max(quality.devices, 2) if quality.devices else quality.examples
    error = _sampling_error(min(quality.examples, independent))
    half = (standing.level + quality.chance) / 2
    return standing.level > quality.chance and accuracy < min(half, standing.level - error)


def _sampling_error(examples: int) -> float:
    return _SAMPLING / math.sqrt(max(examples, 1))
