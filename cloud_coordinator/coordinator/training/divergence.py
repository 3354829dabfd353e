"""Decide whether the model has diverged, from the scores of its versions. Pure.

Even in honest training on non-IID data, accuracy swings by thirty points in the first rounds. A round with few devices
may forget most classes and relearn them in the next. Rejecting such steps would almost stop learning. So divergence is
judged relative to the run's own history:

- The model holds an accuracy *level* once `VERSIONS_TO_HOLD_ACCURACY_LEVEL` versions in a row have reached it (or all
  versions, if there are fewer). The highest level ever held counts, so a slow decay is noticed as well.
- A version has *lost its level* if it lost more than half of that level's margin over chance, and more than the
  sampling error. The examples of one device are correlated, so they count as at most
  `_INDEPENDENT_EXAMPLES_PER_DEVICE`.
- A version has also lost its level if it is 20 points below a level that a full window of versions has held, or 40
  points below the second-best accuracy in the window. This protects small fleets and short runs, whose sampling error
  hides any drop.
- The model has diverged at once if such a drop is 1.5 times the largest earlier one.
- A lasting drop is not a swing, so the model has also diverged after `LOW_VERSIONS_IN_A_ROW_TO_DIVERGE` *low* versions
  in a row. A version is low if it has lost its level, is 20 points below the second-best recent accuracy, or has twice
  the second-best recent error. The recent `QualityHistory.swing` is added to the 20 points, because two lucky versions
  are not a level. One false high score does not make a later version low, unless that version only guesses.
- The model has diverged at once if its loss is not finite, or is ten times both the largest earlier loss and the loss
  of guessing. The loss on held-out examples is ignored, because one device with unusual or false data can inflate it.

*Chance* is the accuracy of always predicting the most frequent class, if the labels are known, as on a validation set.
For the devices' held-out examples, whose labels nobody else knows, it is one over the number of classes. Where only a
loss is known, only the last rule applies.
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

VERSIONS_TO_HOLD_ACCURACY_LEVEL: Final = 5
"""The model holds a level once this many versions in a row have reached it."""
LOW_VERSIONS_IN_A_ROW_TO_DIVERGE: Final = 4
"""This many low versions in a row mean divergence, no matter how much the run swings."""
LARGE_ACCURACY_DROP: Final = 0.2
"""A drop in accuracy of this size counts no matter how few devices measured it."""
_GUESSING_FRACTION_OF_POSSIBLE_GAIN: Final = 0.15
"""A model only guesses if it reaches less than this fraction of the possible margin over chance."""
_BINARY_GUESSING_ACCURACY_MARGIN: Final = 0.02
"""This absolute margin applies instead if one class has at least half of the examples."""
_ERROR_GROWTH_FACTOR_FOR_LOW_VERSION: Final = 2.0
_DIVERGENT_TO_PAST_DROP_RATIO: Final = 1.5
_LOSS_EXPLOSION_FACTOR: Final = 10.0
_SAMPLING_ERROR_COEFFICIENT: Final = 2.0
"""Divided by the square root of the number of examples, it gives four standard errors of an accuracy near 0.5."""
_INDEPENDENT_EXAMPLES_PER_DEVICE: Final = 5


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
        version: The version number.
        on: The data that the version was measured on.
        accuracy: The accuracy. It is None for a model with another metric, or if only the loss is known.
        error: The score of a model whose metric is an error or a loss, or None. It is never from training examples.
        loss: The mean loss, which may be infinite or NaN. It is None if the loss is ignored.
        examples: Number of examples.
        devices: Number of devices that the examples belong to, or 0 for a validation set.
        chance: Accuracy of always predicting the same class.
        guessing: Loss of a uniform prediction, ln(classes).
        confirmed: Whether enough masked sums report the score, so that no single device can have forged it.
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
class QualityHistory:
    """The measured history of one model's versions; durable.

    Attributes:
        on: The data that the versions were measured on.
        recent: The last `VERSIONS_TO_HOLD_ACCURACY_LEVEL` versions that were not low, oldest first.
        level: The highest accuracy that the model has held.
        largest_fall: The largest drop in accuracy so far, each measured from the last version that was not low.
        largest_loss: The largest loss of any version.
        low: The number of consecutive low versions, up to the last one.
        lowered_by: The accuracy that `adjust_for_new_data` has subtracted in total.
    """

    on: MeasuredOn = MeasuredOn.NOTHING
    recent: Annotated[tuple[VersionScore, ...], Length(0, VERSIONS_TO_HOLD_ACCURACY_LEVEL)] = ()
    level: Fraction = 0.0
    largest_fall: Fraction = 0.0
    largest_loss: Annotated[float, Range(0.0, 1e308)] = 0.0
    low: Count = 0
    lowered_by: float = field(default=0.0, metadata=codec.SPARSE)

    @property
    def reached_accuracy(self) -> float:
        """The second-best recent accuracy, or 0. One false score cannot raise it."""
        best_first = sorted((score.accuracy for score in self.recent), reverse=True)
        return best_first[1] if len(best_first) > 1 else 0.0

    @property
    def reached_error(self) -> float:
        """The second-best recent error, or 0."""
        best_first = sorted(score.error for score in self.recent if score.error)
        return best_first[1] if len(best_first) > 1 else 0.0

    @property
    def swing(self) -> float:
        """The largest drop in accuracy among the recent versions, or 0."""
        drops = [before.accuracy - after.accuracy for before, after in pairwise(self.recent)]
        return max([0.0, *drops])

    @property
    def good_accuracy(self) -> float:
        """The lowest accuracy of a good version. It may exceed `level`, which lags while a model improves."""
        return max(self.level, self.reached_accuracy - LARGE_ACCURACY_DROP / 2)

    @property
    def restore_order(self) -> tuple[int, ...]:
        """The recent versions, in the order in which they are to be restored.

        The latest good one comes first, because it keeps the most training.
        """
        good_versions = [score.version for score in reversed(self.recent) if score.accuracy >= self.good_accuracy]
        other_scores = [score for score in self.recent if score.accuracy < self.good_accuracy]
        return (
            *good_versions,
            *(score.version for score in sorted(other_scores, key=lambda score: (-score.accuracy, -score.version))),
        )


@dataclass(frozen=True, slots=True)
class DivergenceVerdict:
    """The result of judging one more version.

    Attributes:
        standing: The history including the judged version. It is unchanged if the model has diverged.
        divergence: What happened, for an operator, or empty for a good version.
    """

    standing: QualityHistory
    divergence: str = ""

    @property
    def is_low(self) -> bool:
        """Whether the version is low or has diverged."""
        return bool(self.divergence or self.standing.low)


def judge(history: QualityHistory, quality: Quality) -> DivergenceVerdict:
    """Judge one more version of a model."""
    if quality.on is not history.on:
        history = QualityHistory(on=quality.on)
    if explosion := loss_explosion(history, quality):
        return DivergenceVerdict(history, explosion)
    accuracy = quality.accuracy or 0.0
    lost_level = _lost_level(history, quality)
    if lost_level is not None and lost_level - accuracy > _DIVERGENT_TO_PAST_DROP_RATIO * history.largest_fall:
        fall = f"fell to {accuracy:.3f} from a stable level of {lost_level:.3f}"
        return DivergenceVerdict(history, f"the accuracy on {quality.on.value} {fall}")
    fall = _describe_drop(history, quality, lost_level)
    if fall and history.low + 1 >= LOW_VERSIONS_IN_A_ROW_TO_DIVERGE:
        return DivergenceVerdict(
            history, f"{fall}, and has not recovered in {LOW_VERSIONS_IN_A_ROW_TO_DIVERGE} versions"
        )
    previous_accuracy = history.recent[-1].accuracy if history.recent else accuracy
    history = replace(
        history,
        largest_fall=max(history.largest_fall, previous_accuracy - accuracy),
        largest_loss=max(history.largest_loss, quality.loss or 0.0),
    )
    if fall:
        # A low version must become neither the baseline nor the version to restore.
        return DivergenceVerdict(replace(history, low=history.low + 1))
    score = VersionScore(version=quality.version, accuracy=accuracy, error=quality.error or 0.0)
    scores = (score, score) if quality.is_pretrained else (score,)
    recent = (*history.recent, *scores)[-VERSIONS_TO_HOLD_ACCURACY_LEVEL:]
    held_level = min(entry.accuracy for entry in recent)
    # While there are few versions, the level is the lowest accuracy so far.
    level = max(held_level, history.level) if len(history.recent) >= VERSIONS_TO_HOLD_ACCURACY_LEVEL else held_level
    return DivergenceVerdict(replace(history, recent=recent, level=level, low=0))


def adjust_for_new_data(history: QualityHistory, earlier_score: float, quality: Quality) -> QualityHistory:
    """Lower the history's scores by the drop since the same version was last scored. Only new data explain it."""
    # A better score undoes earlier reductions. Otherwise, noise would lower the level a little in every run.
    points = 0.0 if quality.accuracy is None else max(earlier_score - quality.accuracy, -history.lowered_by)
    factor = min(max(1.0, (quality.error or 0.0) / earlier_score), _LOSS_EXPLOSION_FACTOR)
    recent = tuple(
        replace(score, accuracy=min(max(0.0, score.accuracy - points), 1.0), error=factor * score.error)
        for score in history.recent
    )
    # A loss may grow with the square of the error.
    explained_loss = min(factor**2 * history.largest_loss, quality.loss or 0.0)
    largest_loss = max(history.largest_loss, explained_loss)
    return replace(
        history,
        recent=recent,
        level=min(max(0.0, history.level - points), 1.0),
        largest_loss=largest_loss,
        lowered_by=history.lowered_by + points,
    )


def loss_explosion(history: QualityHistory, quality: Quality) -> str:
    """Return how a version's loss has exploded, or an empty string."""
    loss = quality.loss or 0.0
    usual_loss = max(quality.guessing, history.largest_loss)
    if not math.isfinite(loss):
        return f"the loss on {quality.on.value} is not finite"
    if history.recent and loss > _LOSS_EXPLOSION_FACTOR * usual_loss:
        return f"the loss on {quality.on.value} is {loss:.3g}, but it had never exceeded {usual_loss:.3g} before"
    return ""


def is_guessing(accuracy: float, chance: float) -> bool:
    """Return whether an accuracy is hardly better than chance."""
    if chance >= 1 / 2:
        # A hard task with two classes may allow only a few points above chance.
        return accuracy < chance + _BINARY_GUESSING_ACCURACY_MARGIN
    # With many classes, twice the chance is already progress.
    return accuracy < chance + _GUESSING_FRACTION_OF_POSSIBLE_GAIN * (1 - chance) and accuracy <= 2 * chance


def _describe_drop(history: QualityHistory, quality: Quality, lost_level: float | None) -> str:
    """Describe why a version is low, or return an empty string. ``lost_level`` is the level that it lost."""
    if quality.error is not None and 0 < _ERROR_GROWTH_FACTOR_FOR_LOW_VERSION * history.reached_error < quality.error:
        return f"the model's error rose to {quality.error:.3g} from {history.reached_error:.3g}"
    if quality.accuracy is None:
        return ""
    reached = history.reached_accuracy
    if is_guessing(quality.accuracy, quality.chance):
        reached = max((score.accuracy for score in history.recent), default=0.0)
    allowed_drop = max(
        LARGE_ACCURACY_DROP + history.swing, _sampling_error(LOW_VERSIONS_IN_A_ROW_TO_DIVERGE * quality.examples)
    )
    if lost_level is None and reached - quality.accuracy <= allowed_drop:
        return ""
    return f"the accuracy on {quality.on.value} fell to {quality.accuracy:.3f} from {lost_level or reached:.3f}"


def _lost_level(history: QualityHistory, quality: Quality) -> float | None:
    """Return the level that a version has lost, or None."""
    accuracy = quality.accuracy
    if accuracy is None:
        return None
    if len(history.recent) == 1 and not quality.confirmed and not is_guessing(accuracy, quality.chance):
        # A single unconfirmed earlier score may be forged, so a drop from that score is ignored.
        return None
    error = _sampling_error(quality.examples)
    is_held = len(history.recent) == VERSIONS_TO_HOLD_ACCURACY_LEVEL
    if _lost_half_of_margin(history, quality, accuracy) or (
        is_held and history.level - accuracy > max(LARGE_ACCURACY_DROP, error)
    ):
        return history.level
    return (
        history.reached_accuracy if history.reached_accuracy - accuracy > max(2 * LARGE_ACCURACY_DROP, error) else None
    )


def _lost_half_of_margin(history: QualityHistory, quality: Quality, accuracy: float) -> bool:
    # Assume at least two devices. With only one, no drop would be large enough, however many examples it has.
    independent = _INDEPENDENT_EXAMPLES_PER_DEVICE * max(quality.devices, 2) if quality.devices else quality.examples
    error = _sampling_error(min(quality.examples, independent))
    halfway = (history.level + quality.chance) / 2
    return history.level > quality.chance and accuracy < min(halfway, history.level - error)


def _sampling_error(examples: int) -> float:
    return _SAMPLING_ERROR_COEFFICIENT / math.sqrt(max(examples, 1))
