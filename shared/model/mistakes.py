"""Find a mistake in a device's data by trying its correction on a trained model. Pure.

A low score proves nothing, because a new class or a real shift lowers it too, and those must teach the fleet. So data
counts as mistaken only if a simple correction makes it fit the model.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard, Output
from fleetfed.shared.system.console import printable
from fleetfed.shared.wire.metric import Metric, Score

MIN_CONTRADICTED_EXAMPLES: Final = 10
MIN_EXAMPLES_FOR_UNIT: Final = 50
"""With fewer, single examples decide the loss, unless a classifier doubts `MIN_CONTRADICTED_EXAMPLES` labels."""
MIN_ACCURACY_TO_FIT: Final = 0.75
_MAX_ERROR_TO_BASELINE_RATIO_TO_FIT: Final = 0.5
_MIN_CONTRADICTED_EXAMPLES_PER_CLASS: Final = 3
_MIN_CONTRADICTED_FRACTION_OF_TWO_CLASSES: Final = 0.25
"""It is below a half, because a model may miss most examples of a rare class. Usual false alarms are rarer still."""
_UNIT_FACTORS: Final = tuple(10 ** (exponent / 2) for exponent in (-2, 2, -3, 3, -4, 4, -5, 5, -6, 6))
_GAIN_FACTORS: Final = (10**-0.5, 10**0.5)
"""A sensor's gain can really change this much. If such a factor fits best, the unit is not wrong."""
_MAX_REORDERED_COLUMNS: Final = 8
_HIGH_LOSS_RANGE: Final = (0.1, 0.6)
"""A loss is high if it exceeds a constant answer's, limited to this range."""
_MIN_LOSS_RATIO: Final = 3.0
"""A correction must divide the loss by at least this much."""
_MIN_LOSS_RATIO_TO_OFFSET: Final = 1.5
"""A correction of single columns must also fit this much better than an offset with the same means."""


def may_judge(card: ModelCard, metrics: Mapping[str, object]) -> bool:
    """Return whether a model arrived trained, or has shown with these scores that it fits the fleet's data.

    On a half-trained model, one of the many corrections often fits by chance.
    """
    if card.counts_as_trained:
        return True
    if card.metric is Metric.ERROR:
        error = Score.of(metrics, Metric.ERROR)
        if error is None or not error.baseline:
            return False
        return error.value <= _MAX_ERROR_TO_BASELINE_RATIO_TO_FIT * error.baseline
    # A model that ignores a rare class has a high plain accuracy.
    accuracy = Score.of(metrics, Metric.BALANCED_ACCURACY) or Score.of(metrics, Metric.ACCURACY)
    return accuracy is not None and accuracy.value >= MIN_ACCURACY_TO_FIT and not accuracy.misses_baseline


# --- Labels -----------------------------------------------------------------------------------------------------------


class Relabeling(NamedTuple):
    """A correction of labels.

    Attributes:
        text: the correction in words.
        examples: the positions of two examples with different labels that it changes into the model's answer.
    """

    text: str
    examples: Array


def find_label_mistake(output: Output, labels: Array, answers: Array) -> Relabeling | None:
    """Return the correction that makes the labels fit a model's answers. A real shift can look exactly the same.

    Args:
        output: the model's output.
        labels, answers: class indices of shape (n,).
    """
    if np.count_nonzero(labels != answers) < MIN_CONTRADICTED_EXAMPLES:
        return None
    if output.classes == 2:
        swaps = {0: 1, 1: 0} if _are_inverted(labels, answers) else {}
    else:
        for offset, word in ((1, "lowered"), (-1, "raised")):
            offset_answers = (answers + offset) % output.classes
            if _are_offset(labels, offset_answers):
                return Relabeling(f"every label is {word} by one", _two_examples(labels, offset_answers == labels))
        swaps = _find_swaps(labels, answers, output.classes)
    if not swaps:
        return None
    is_explained = np.array([swaps.get(label) for label in labels.tolist()]) == answers
    return Relabeling(_describe_swaps(output, swaps), _two_examples(labels, is_explained))


def _two_examples(labels: Array, is_explained: Array) -> Array:
    """Return the position of an explained example for each of the two labels that have the most."""
    positions = np.flatnonzero(is_explained)
    _, firsts, counts = np.unique(labels[positions], return_index=True, return_counts=True)
    return positions[firsts[np.argsort(-counts, kind="stable")[:2]]]


def class_name(output: Output, label: int) -> str:
    """Return a class's printable name, or else its number."""
    return printable(output.class_names[label]) if output.class_names else str(label)


def _are_inverted(labels: Array, answers: Array) -> bool:
    """Return whether two labels are swapped. A device with only a new fault contradicts the model in one class."""
    right_0, wrong_0, wrong_1, right_1 = np.bincount(2 * labels + answers, minlength=4).tolist()
    for wrong, count in ((wrong_0, wrong_0 + right_0), (wrong_1, wrong_1 + right_1)):
        if wrong < max(_MIN_CONTRADICTED_EXAMPLES_PER_CLASS, _MIN_CONTRADICTED_FRACTION_OF_TWO_CLASSES * count):
            return False
    is_anticorrelated = wrong_0 * wrong_1 > right_0 * right_1
    return bool(is_anticorrelated and wrong_0 + wrong_1 > MIN_ACCURACY_TO_FIT * len(labels))


def _are_offset(labels: Array, offset_answers: Array) -> bool:
    """Each label counts alike, because the model may answer one frequent new class with its neighbor."""
    fits = [np.mean(offset_answers[labels == label] == label) > 0.5 for label in np.unique(labels)]
    return len(fits) > 1 and bool(np.mean(fits) > 0.5)


def _find_swaps(labels: Array, answers: Array, classes: int) -> dict[int, int]:
    """Return the correct class of each label that is swapped with another, or is part of a longer cycle."""
    usual_answers = {}
    for label in np.unique(labels).tolist():
        votes = np.bincount(answers[labels == label])
        is_usual = votes.max() >= _MIN_CONTRADICTED_EXAMPLES_PER_CLASS and 2 * votes.max() > votes.sum()
        if is_usual and votes.argmax() != label:
            usual_answers[label] = int(votes.argmax())
    swaps = {label: answer for label, answer in usual_answers.items() if _is_on_cycle(label, usual_answers)}
    corrected = np.arange(classes)
    corrected[list(swaps)] = list(swaps.values())
    return swaps if np.mean(corrected[labels] == answers) > MIN_ACCURACY_TO_FIT else {}


def _is_on_cycle(start: int, successors: dict[int, int]) -> bool:
    label = start
    for _ in successors:
        label = successors.get(label, -1)
        if label == start:
            return True
    return False


def _describe_swaps(output: Output, swaps: dict[int, int]) -> str:
    name = partial(class_name, output)
    changes = []
    for label, correct in swaps.items():
        if swaps[correct] != label:
            changes.append(f"the label {name(label)} becomes {name(correct)}")
        elif label < correct:
            changes.append(f"the labels {name(label)} and {name(correct)} change places")
    return ", and ".join(changes)


# --- Units and column order -------------------------------------------------------------------------------------------


class Correction(NamedTuple):
    """Changed values.

    Attributes:
        values: the values after the change.
        text: the change in words. It is empty for a change that can really happen to a sensor, and is no mistake.
        factor: the number by which all values were multiplied.
    """

    values: Array
    text: str = ""
    factor: float = 1.0


def find_unit_mistake(
    loss_of: Callable[[Correction, float], float],
    values: Array,
    *,
    loss: float,
    constant_loss: float,
    columns: Sequence[str] = (),
) -> str:
    """Return the correction that makes the values fit a model, or an empty string.

    Args:
        loss_of: returns the mean loss after a correction. It may return infinity once that must exceed the number.
        values: inputs or targets of shape (n, ..., columns).
        loss: the mean loss with these values: a cross-entropy, or a squared error over the targets' variance.
        constant_loss: the loss of the best constant answer.
        columns: the names of the columns, if they have any.
    """
    if not (loss > np.clip(constant_loss, *_HIGH_LOSS_RANGE) and constant_loss > 0):
        return ""
    limit = min(loss / _MIN_LOSS_RATIO, constant_loss / 2)
    best = Correction(values)
    for correction in itertools.chain(_rescaled(values), _by_column(values, columns)):
        if (corrected_loss := loss_of(correction, limit)) < limit:
            limit = corrected_loss
            best = correction
    # Standardizing also undoes any factor, so it is tried only if nothing simpler fits.
    standardized = _standardized(values) if best.values is values else None
    if standardized is not None and (corrected_loss := loss_of(standardized, limit)) < limit:
        limit = corrected_loss
        best = standardized
    if best.text and best.factor == 1:
        # A change of single columns also moves their means, which may happen to undo a sensor's drift. That move alone
        # then fits as well. After a real mistake it does not, because the columns still have the wrong variation.
        moved = values + (best.values - values).reshape(-1, values.shape[-1]).mean(axis=0)
        limit *= _MIN_LOSS_RATIO_TO_OFFSET
        if loss_of(Correction(moved), limit) < limit:
            return ""
    return best.text


def _standardized(values: Array) -> Correction | None:
    """Return None unless a column varies more than a sensor's gain explains. Standardizing also undoes a real shift."""
    if values.ndim < 2:
        return None
    rows = values.reshape(-1, values.shape[-1])
    deviations = rows.std(axis=0, dtype=np.float64)
    if not deviations.max() > max(_GAIN_FACTORS):
        return None
    centered = values - rows.mean(axis=0, dtype=np.float64)
    text = "each column is standardized to a mean of 0 and a standard deviation of 1"
    return Correction(centered / np.where(deviations > 0, deviations, 1), text)


def _rescaled(values: Array) -> Iterator[Correction]:
    for factor in _GAIN_FACTORS:
        yield Correction(values * factor, factor=factor)
    for factor in _UNIT_FACTORS:
        verb = "multiplied" if factor > 1 else "divided"
        rounded = float(f"{max(factor, 1 / factor):.1g}")
        yield Correction(values * factor, f"all values are {verb} by about {rounded:,.0f}", factor)


def _by_column(values: Array, names: Sequence[str]) -> Iterator[Correction]:
    count = values.shape[-1]
    if values.ndim < 2 or not 1 < count <= _MAX_REORDERED_COLUMNS:
        return
    columns = np.arange(count)

    def listed(chosen: Sequence[int] | Array, separator: str = ", ") -> str:
        return separator.join(printable(names[i]) if len(names) == count else str(i) for i in chosen)

    hint = "" if len(names) == count else " (counted from 0)"

    sizes = np.sqrt(np.square(values.reshape(-1, count), dtype=np.float64).mean(axis=0))
    is_large = sizes > max(_GAIN_FACTORS)
    if is_large.any() and not is_large.all():
        text = f"these columns are scaled to about 1: {listed(columns[is_large])}{hint}"
        yield Correction(values / np.where(is_large, sizes, 1), text)
    for pair in map(list, itertools.combinations(range(count), 2)):
        swapped = values.copy()
        swapped[..., pair] = values[..., pair[::-1]]
        # A sensor that was turned by a right angle also swaps two columns, but negates one of them.
        for column in pair:
            yield Correction(np.where(columns == column, -swapped, swapped))
        yield Correction(swapped, f"the columns {listed(pair, ' and ')} are swapped{hint}")
    for shift in range(1, count):
        text = f"the columns are put in the order {listed(np.roll(columns, shift))}{hint}"
        yield Correction(np.roll(values, shift, axis=-1), text)
