"""Run a trained model on a sample of a device's examples, to find wrong labels or a wrong unit.

`fleetfed.shared.model.mistakes` has the rules, and `fleetfed.device.serving.judge` chooses the model on a device.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from fleetfed.device.training.trainer import TrainingCancelledError
from fleetfed.shared.data.dataset import Dataset, Indices
from fleetfed.shared.data.example_names import name_examples
from fleetfed.shared.errors import DATA_MISTAKES, DataProblem
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard, Output, Task
from fleetfed.shared.model.mistakes import (
    MIN_CONTRADICTED_EXAMPLES,
    MIN_EXAMPLES_FOR_UNIT,
    Correction,
    class_name,
    find_label_mistake,
    find_unit_mistake,
)
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.scoring.scores import answers_of, target_of
from fleetfed.shared.model.table import FLOAT32
from fleetfed.shared.training.features import Batches, uncached

_SAMPLE_EXAMPLES: Final = 128
_CONFIRMATION_EXAMPLES: Final = 512
"""Wrong labels must show in this larger sample too, because the first can pass a limit by chance."""
_MIN_SAMPLE_EXAMPLES_OF_TWO_CLASSES: Final = 10
"""A swap of two labels must show in both. So a rare class gets more than its share of the sample."""
_MAX_CHUNK_EXAMPLES: Final = 16
_MAX_VALUES_PER_EXAMPLE_FOR_UNIT: Final = 1 << 14
"""The search for a unit holds a few copies of the sample in memory."""
_MIN_PROBABILITY: Final = 1e-7
_SHARPNESSES: Final = (1, 3)
"""Scores also count when they are sharpened. Larger inputs would cure a lack of confidence, whatever their unit."""


@dataclass(frozen=True, slots=True)
class Mistake:
    """A likely mistake in the data. Only ``problem`` may leave the device.

    Attributes:
        correction: the change that makes the data fit, in words.
        examples: two examples that show whether the labels are wrong, in words; empty for a unit.
    """

    problem: DataProblem
    correction: str
    examples: tuple[str, ...] = ()

    def __str__(self) -> str:
        finding = f"the data seems to have {DATA_MISTAKES[self.problem]}: it fits the model if {self.correction}"
        return f"{finding}. To tell which, look at {', and at '.join(self.examples)}" if self.examples else finding


def can_find_mistakes(card: ModelCard) -> bool:
    """Return whether this is a single-label classifier, a regression or an autoencoder, with one output."""
    if not card.inputs or len(card.outputs) > 1 or card.output.padding or card.output.ignore_class is not None:
        return False
    return card.is_single_label or (card.task in (Task.REGRESSION, Task.RECONSTRUCTION) and _has_free_unit(card))


def _has_free_unit(card: ModelCard) -> bool:
    """A sensor's channels have their own ranges, and a device's statistics remove the unit."""
    if [model_input.dtype for model_input in card.inputs] != [FLOAT32] or card.series or card.scales_on_device:
        return False
    return math.prod(card.input_shape) <= _MAX_VALUES_PER_EXAMPLE_FOR_UNIT


def find_mistake(
    model: Model,
    data: Dataset,
    *,
    names: Callable[[Indices], Sequence[str]] | None = None,
    has_unit: bool = True,
    batches: Batches = uncached,
    cancelled: Callable[[], bool] = bool,
) -> Mistake | None:
    """Score a sample of the examples as they are, and with each simple correction if they score badly.

    Args:
        model: a trained model for which `can_find_mistakes` holds.
        data: examples that fit the model.
        names: names some of the examples; by default `name_examples` without their source.
        has_unit: False for values that were made from pictures.
        batches: reads the examples.
        cancelled: returns whether to stop.

    Raises:
        TrainingCancelledError: ``cancelled`` returned true.
    """
    card = model.card
    rows = _sample(card, data, _SAMPLE_EXAMPLES)
    # The bytes of a picture have no unit.
    checks_unit = has_unit and _has_free_unit(card) and not data.pixels
    is_small = len(rows) < MIN_EXAMPLES_FOR_UNIT
    if len(rows) < MIN_CONTRADICTED_EXAMPLES or not (card.is_single_label or (checks_unit and not is_small)):
        return None
    runner = _Runner(model, cancelled)

    def score(rows: Indices) -> tuple[Indices, Array]:
        rows = _with_rare_class(rows, data) if card.classes - card.added_classes == 2 else rows
        return rows, np.concatenate([runner.infer(batches(model, data, part)[0]) for part in runner.split(rows)])

    def find_wrong_labels(rows: Indices, outputs: Array) -> Mistake | None:
        labels = data.y[rows]
        answers = answers_of(card.output, outputs)
        relabeling = find_label_mistake(card.output, labels, answers)
        if relabeling is None:
            return None
        shown = relabeling.examples
        example_names = names(rows[shown]) if names else name_examples(data, rows[shown])
        examples = []
        for name, label, answer in zip(example_names, labels[shown].tolist(), answers[shown].tolist(), strict=True):
            classes = f"labeled {class_name(card.output, label)} but taken for {class_name(card.output, int(answer))}"
            examples.append(f"{name}, {classes}")
        return Mistake(DataProblem.WRONG_LABELS, relabeling.text, tuple(examples))

    labeled_rows, outputs = score(rows)
    if is_small:
        losses = _cross_entropies(card.output, outputs[: len(rows)], data.y[rows])
        checks_unit &= int(np.sum(losses[:, 0] > math.log(2))) >= MIN_CONTRADICTED_EXAMPLES
    # A wrong unit comes first, because it can make correct labels look wrong.
    if checks_unit:
        x, y = data.batch(rows)
        search = _search_classifier if card.is_single_label else _search_regression
        # Large factors can overflow. Such a loss is not finite, and loses every comparison.
        with np.errstate(all="ignore"):
            correction = search(runner, x, y, outputs[: len(rows)], data.columns)
        if correction:
            return Mistake(DataProblem.WRONG_UNIT, correction)
    if not card.is_single_label:
        return None
    mistake = find_wrong_labels(labeled_rows, outputs)
    if mistake and len(more := _sample(card, data, _CONFIRMATION_EXAMPLES)) > len(rows):
        mistake = find_wrong_labels(*score(more))
    return mistake


def _sample(card: ModelCard, data: Dataset, count: int) -> Indices:
    """Choose examples that are evenly spread over each class, in an order in which any part is representative."""
    rows = np.arange(len(data))
    if card.is_single_label:
        rows = np.argsort(data.y, kind="stable")
        # The model may not have learned a class that was added to it.
        rows = rows[data.y[rows] < card.classes - card.added_classes]
    return np.random.default_rng(0).permutation(_spread(rows, count))


def _with_rare_class(rows: Indices, data: Dataset) -> Indices:
    for label in (0, 1):
        if (missing := _MIN_SAMPLE_EXAMPLES_OF_TWO_CLASSES - int(np.sum(data.y[rows] == label))) > 0:
            others = np.setdiff1d(np.flatnonzero(data.y == label), rows)
            rows = np.concatenate([rows, _spread(others, missing)])
    return rows


def _spread(rows: Indices, count: int) -> Indices:
    return rows[np.linspace(0, len(rows) - 1, min(len(rows), count), dtype=np.intp)]


class _Runner:
    """Runs a model on a few examples at a time, so that the search can be cancelled, and can give up early."""

    def __init__(self, model: Model, cancelled: Callable[[], bool]) -> None:
        self._model = model
        self._cancelled = cancelled
        self._chunk = min(model.card.batch, _MAX_CHUNK_EXAMPLES)
        self.output = model.card.output

    def split(self, values: Array) -> list[Array]:
        return [values[start : start + self._chunk] for start in range(0, len(values), self._chunk)]

    def infer(self, x: Array) -> Array:
        if self._cancelled():
            raise TrainingCancelledError
        return self._model.infer(x, chunk=self._chunk)

    def mean_loss(self, x: Array, losses_of: Callable[[Array, Indices], Array], limit: float) -> float:
        """Return the `_lowest_mean` of ``losses_of``, which gets the outputs for some rows of ``x``, and those rows."""
        parts = (losses_of(self.infer(x[rows].astype(np.float32)), rows) for rows in self.split(np.arange(len(x))))
        return _lowest_mean(parts, len(x), limit)


def _lowest_mean(parts: Iterable[Array], count: int, limit: float = math.inf) -> float:
    """Return the lowest column mean of losses that arrive in parts; infinity as soon as it must exceed ``limit``."""
    sums = np.zeros(1)
    for losses in parts:
        sums = sums + losses.sum(axis=0)
        if not sums.min() <= limit * count:
            return math.inf
    return float(sums.min() / count)


def _search_classifier(runner: _Runner, x: Array, y: Array, outputs: Array, columns: tuple[str, ...]) -> str:
    def losses_of(outputs: Array, rows: Indices) -> Array:
        return _cross_entropies(runner.output, outputs, y[rows])

    shares = np.unique(y, return_counts=True)[1] / len(y)
    return find_unit_mistake(
        lambda correction, limit: runner.mean_loss(correction.values, losses_of, limit),
        x,
        loss=_lowest_mean([_cross_entropies(runner.output, outputs, y)], len(y)),
        constant_loss=float(-shares @ np.log(shares)),
        columns=columns,
    )


def _cross_entropies(output: Output, values: Array, labels: Array) -> Array:
    """Return each example's loss with each of `_SHARPNESSES`, shape (n, 2)."""
    values = values.astype(np.float64)
    if output.shape[-1] == 1:
        values = np.concatenate([1 - values if output.probabilities else np.zeros_like(values), values], axis=1)
    if not output.probabilities:
        values = np.exp(values - np.logaddexp.reduce(values, axis=1, keepdims=True))
    logits = np.log(np.maximum(values, _MIN_PROBABILITY))[..., None] * _SHARPNESSES
    losses: Array = np.logaddexp.reduce(logits, axis=1) - logits[np.arange(len(labels)), labels]
    return losses


def _search_regression(runner: _Runner, x: Array, y: Array, outputs: Array, columns: tuple[str, ...]) -> str:
    def loss_with_inputs(correction: Correction, limit: float) -> float:
        # A forecaster's target has the unit of its input, so it may need the same factor.
        choices = [target_of(runner.output, correction.values, y * factor) for factor in {1.0, correction.factor}]
        variances = [_variance(targets) for targets in choices]

        def losses_of(outputs: Array, rows: Indices) -> Array:
            errors = np.stack([_squared_errors(outputs, targets[rows]) for targets in choices], axis=1)
            losses: Array = errors / variances
            return losses

        return runner.mean_loss(correction.values, losses_of, limit)

    def loss_with_targets(targets: Array) -> float:
        return float(_squared_errors(outputs, targets).mean() / _variance(targets))

    targets = target_of(runner.output, x, y)
    if not _variance(targets):
        return ""
    loss = loss_with_targets(targets)
    correction = find_unit_mistake(loss_with_inputs, x, loss=loss, constant_loss=1, columns=columns)
    if correction or not y.size:
        return correction
    correction = find_unit_mistake(lambda changed, _: loss_with_targets(changed.values), y, loss=loss, constant_loss=1)
    return correction and f"{correction}, in the targets only"


def _squared_errors(outputs: Array, targets: Array) -> Array:
    errors: Array = np.square(outputs - targets, dtype=np.float64).reshape(len(targets), -1).mean(axis=1)
    return errors


def _variance(targets: Array) -> np.float64:
    return np.float64(targets.var(axis=0, dtype=np.float64).mean())
