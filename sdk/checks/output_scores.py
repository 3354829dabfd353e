"""Score each output of a model on its own, in the file that applications run."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.chance import MAX_SCORE_ON_MISTAKES, ONLY_MISTAKES_ADVICE
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.scoring.balanced import Tally, tally_targets, total_of
from fleetfed.shared.model.scoring.detection_scores import Matches, match, measure_matches
from fleetfed.shared.model.scoring.scores import OutputComparison, answers_of, compare_outputs, score_output
from fleetfed.shared.system.console import printable
from fleetfed.shared.wire.metric import Metric, Score

_Batch = tuple[Array, Array, Array | None]
"""Examples, their targets, and their sample weights."""


@dataclass(frozen=True, slots=True)
class OutputScore:
    """One metric of one output tensor.

    Attributes:
        output: The output's name. It is empty for the loss, which covers all outputs.
        score: The metric and its value.
    """

    output: str
    score: Score

    def title(self, card: ModelCard) -> str:
        """Return the metric's name, and the output's if the model has several."""
        if self.output and len(card.outputs) > 1:
            return f"{self.score.metric} of output {printable(self.output)}"
        return str(self.score.metric)

    def to_json(self) -> dict[str, Any]:
        """Return plain values. JSON has no NaN or infinity, so these become None."""
        value = self.score.value if math.isfinite(self.score.value) else None
        return {"output": self.output, "metric": self.score.metric.value, "value": value}


def open_for_applications(file: bytes, card: ModelCard, module: Any = None) -> Model | OrdinaryModel:
    """Open a version as applications run it, which for an imported model is the written-back file.

    Raises:
        ConfigError: The file cannot be loaded or written back.
    """
    if card.runs_written_back:
        return OrdinaryModel(write_back(file, card).data, card)
    return Model(file, card, module=module)


def score_outputs(model: Model | OrdinaryModel, parts: Iterable[Dataset]) -> list[OutputScore]:
    """Return the scores of each output that has a target, over all examples of ``parts``.

    Classes get their accuracy, numbers their mean absolute error, and boxes their F1. Accuracy hides a rare class, so
    classes also get their balanced accuracy, and several labels their recall. A custom loss is scored too.

    Raises:
        ConfigError: The examples do not fit the model.
    """
    card = model.card
    batches = _batches(parts, card.batch)
    if card.objects:
        return [_score_boxes(model, batches)]
    values: defaultdict[tuple[str, Metric], list[float]] = defaultdict(list)
    tallies: dict[str, Tally] = {}
    for x, y, w in batches:
        comparisons = list(compare_outputs(card, model.infer(x), x, y))
        for output, metric, batch_values in _score_batch(model, comparisons, (x, y, w)):
            values[output, metric] += batch_values.tolist()
        for comparison in comparisons:
            if comparison.output.classes:
                name, tally = comparison.output.name, tally_targets(comparison)
                tallies[name] = total_of([tallies[name], tally]) if name in tallies else tally
    scores = []
    for (output, metric), all_values in values.items():
        if all_values:
            in_percent = metric is Metric.ERROR and card.has_error_in_percent
            scores.append(OutputScore(output, Score(metric, float(np.mean(all_values)), in_percent=in_percent)))
        if metric is Metric.ACCURACY and output in tallies:
            scores.append(OutputScore(output, Score(Metric.BALANCED_ACCURACY, tallies[output].balanced_accuracy)))
    return scores


def warn_of_labeled_mistakes(original_scores: Iterable[OutputScore]) -> list[str]:
    """Return a warning if the original is wrong on nearly all examples. Any result would then look like a gain."""
    accuracies = [entry.score.value for entry in original_scores if entry.score.metric is Metric.ACCURACY]
    if min(accuracies, default=1.0) > MAX_SCORE_ON_MISTAKES:
        return []
    return [f"the original is wrong on nearly all examples. {ONLY_MISTAKES_ADVICE}"]


def _batches(parts: Iterable[Dataset], size: int) -> Iterator[_Batch]:
    for data in parts:
        for start in range(0, len(data), size):
            indices = np.arange(start, min(start + size, len(data)))
            x, y = data.batch(indices)
            yield x, y, data.weights(indices)


def _score_boxes(model: Model | OrdinaryModel, batches: Iterable[_Batch]) -> OutputScore:
    objects = model.card.objects
    assert objects is not None
    pictures: list[Matches] = []
    for x, y, _ in batches:
        pictures += match(model.infer(x, chunk=1), y, objects)
    f1 = measure_matches(pictures, objects).values[Metric.F1]
    return OutputScore(model.card.output.name, Score(Metric.F1, f1))


def _score_batch(
    model: Model | OrdinaryModel, comparisons: Iterable[OutputComparison], batch: _Batch
) -> Iterator[tuple[str, Metric, Array]]:
    """Yield an output's name, a metric, and the values whose mean is that metric."""
    card = model.card
    x, y, w = batch
    for comparison in comparisons:
        output = comparison.output
        if output.task is not Task.CUSTOM:
            yield output.name, Metric.for_classes(output.classes), score_output(card, comparison)
        if output.task is Task.MULTI_LABEL:
            is_label = (comparison.target > 0.5) & comparison.counted[..., None]
            yield output.name, Metric.RECALL, answers_of(output, comparison.predicted)[is_label]
    has_custom_loss = any(output.custom_loss or output.task is Task.CUSTOM for output in card.outputs)
    if has_custom_loss and isinstance(model, Model) and card.measurable:
        evaluation = model.evaluate(x, y, w=w)
        yield "", Metric.LOSS, np.full(len(x), evaluation.loss_sum / evaluation.examples)
