"""Show what a model will see of the user's data before it trains, and stop if the data does not fit it."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.models.assembly.pictures import describe_pixels, describe_resizing
from fleetfed.sdk.checks.box_drawing import Sample
from fleetfed.sdk.checks.missing_classes import ClassCounts, list_classes, warn_of_missing_classes
from fleetfed.sdk.checks.mistake_trial import MistakeTrial
from fleetfed.sdk.checks.output_scores import (
    OutputScore,
    open_for_applications,
    score_outputs,
    warn_of_labeled_mistakes,
)
from fleetfed.sdk.checks.pixel_trial import PixelTrial
from fleetfed.sdk.data import datasets
from fleetfed.sdk.data.device_files import is_per_device, note_left_out
from fleetfed.sdk.data.sources import DataSource
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array, part_of
from fleetfed.shared.model.boxes import Objects
from fleetfed.shared.model.card import Input, ModelCard
from fleetfed.shared.model.chance import has_trained_head, is_near_chance, likely_causes, tags_sound
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.scoring.detection_scores import Matches, match, measure_matches
from fleetfed.shared.model.scoring.detections import detect, labeled
from fleetfed.shared.model.scoring.scores import answers_of
from fleetfed.shared.system.console import printable
from fleetfed.shared.wire.metric import Metric, Score, describe_detection_scores

_MAX_SCORED_EXAMPLES: Final = 400
_MAX_DETECTOR_PICTURES: Final = 24
"""An object detector is scored on fewer examples, because it can take a second per picture."""
_MAX_DRAWN_PICTURES: Final = 6
_MIN_EXAMPLES_TO_JUDGE: Final = 10
_MAX_LISTED_CLASSES_OR_WARNINGS: Final = 12
_CHANCE_ACCURACY_MARGIN: Final = 0.03
_LOW_RECALL_THRESHOLD: Final = 0.25
_DOMINANT_CLASS_FRACTION: Final = 0.9
"""If one class has this fraction of the data, a good model and a constant answer cannot be told apart."""


@dataclass(frozen=True, slots=True)
class Preview:
    """What a model sees of some data.

    Attributes:
        lines: the pixel range, the resizing, the classes and the first score, as sentences.
        warnings: how training on this data could damage the model.
        accuracy: the accuracy of a trained head, from 0 to 1; None for other models.
        scores: the scores that ``lines`` report, for each output tensor.
        stop_reason: why training should not start, or an empty string.
        notes: what was skipped or looked suspicious when the data was read. Devices report the same notes.
        samples: a few pictures of an object detector, with their labels and detections.
    """

    lines: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    accuracy: float | None = None
    scores: list[OutputScore] = field(default_factory=list)
    stop_reason: str = ""
    notes: list[str] = field(default_factory=list)
    samples: list[Sample] = field(default_factory=list)

    def check(self, *, allow_low_score: bool) -> None:
        """Raise `ConfigError` if the model seems to get the wrong input, unless that is allowed."""
        if self.stop_reason and not allow_low_score:
            raise ConfigError(
                f"{self.stop_reason}. To continue anyway, pass --allow-low-score (`allow_low_score=True`)"
            )


def preview(file: bytes, card: ModelCard, sources: Mapping[str, DataSource], *, only_mistakes: bool = False) -> Preview:
    """Read each device's data as the device would, look for mistakes, and score a trained head on about 400 examples.

    Args:
        file, card: the model.
        sources: each device's data.
        only_mistakes: whether to skip everything else, as for a model that has been previewed before.

    Raises:
        ConfigError: the data cannot be read or does not fit the model, or the model cannot be written back.
    """
    notes: list[str] = []
    trial = MistakeTrial(file, card, sources, _read(sources, card, notes))
    result = Preview() if only_mistakes else _describe(file, card, trial.parts, list(sources))
    if problem := trial.find_problem():
        result = _with_stop_reason(result, problem)
    return replace(result, notes=notes)


def is_scored(file: bytes, card: ModelCard) -> bool:
    """Return whether `preview` scores a model, and warns of its classes that the data lacks."""
    return bool(card.objects) or tags_sound(card) or has_trained_head(file, card)


def _describe(file: bytes, card: ModelCard, parts: Iterator[Dataset], devices: Sequence[str]) -> Preview:
    """The result is empty for a model that has neither pictures nor a trained head."""
    is_trained = has_trained_head(file, card)
    takes_pictures = card.series is None and any(model_input.pixel_rule for model_input in card.inputs)
    if not devices or not (is_trained or takes_pictures or tags_sound(card)):
        return Preview()
    if card.objects:
        return _preview_objects(open_for_applications(file, card), card.objects, parts, devices)
    if tags_sound(card):
        return _preview_sound(open_for_applications(file, card), parts, len(devices))
    if not is_trained:
        lines = list(_describe_pictures(card, next(parts)))
        return Preview(lines + _describe_classes(card) if lines else [])

    model = open_for_applications(file, card)
    trial = PixelTrial(model)
    rng = np.random.default_rng(0)
    lines = []
    labels = []
    answers = []
    counts: Counter[int] = Counter()
    for data in parts:
        lines = lines or list(_describe_pictures(card, data))
        classes = part_of(data.y, card.output.name)
        counts.update(classes.tolist())
        is_learned = classes < card.classes - card.added_classes
        for index in rng.permutation(np.flatnonzero(is_learned))[: math.ceil(_MAX_SCORED_EXAMPLES / len(devices))]:
            x, y = data.batch(index[None])
            trial.add(data, index)
            labels.append(part_of(y, card.output.name)[0])
            answers.append(answers_of(card.output, part_of(model.infer(x), card.output.name))[0])
    present = [number for number in range(card.classes) if counts[number]]
    lines.append(f"The data has {len(present):,} of {card.classes:,} classes: {list_classes(card.output, present)}.")
    scored = _preview_accuracy(card, np.array(labels), np.array(answers)) if labels else Preview()
    warnings = warn_of_missing_classes(card, card.output, counts)
    return _with_trial(replace(scored, lines=lines + scored.lines, warnings=warnings), trial, card)


def of_path(file: bytes, card: ModelCard, path: Path, reading: DataConfig | None = None) -> Preview:
    """Run `preview` on one device's data, or on a directory with the data of each device.

    Any other kind of model that arrived trained is scored too. That score alone never stops anything.
    """
    reading = reading or DataConfig()
    card = datasets.complete_card(file, card, str(path), reading)
    sources = {
        name: DataSource(replace(reading, path=device_path)) for name, device_path in datasets.paths_of(path).items()
    }
    result = preview(file, card, sources)
    if card.counts_as_trained and not is_scored(file, card):
        result = _with_output_scores(result, file, card, sources)
    notes = [*(note_left_out(path) if is_per_device(path) else ()), *result.notes[:_MAX_LISTED_CLASSES_OR_WARNINGS]]
    return replace(result, warnings=result.warnings + list(map(printable, notes)))


def without_data(inputs: Sequence[Input], card: ModelCard | None) -> Preview:
    """Describe how a model with these inputs treats pictures, and list its classes if it already has a card."""
    lines = []
    for model_input in inputs:
        if model_input.pixel_rule is not None and len(model_input.shape) == 3:
            lines += [describe_resizing(model_input, card), describe_pixels(model_input)]
    return Preview(lines + (_describe_classes(card) if card else []))


def _with_output_scores(result: Preview, file: bytes, card: ModelCard, sources: Mapping[str, DataSource]) -> Preview:
    """Add each output's score. Only the user can judge it, because a true shift looks like a wrong unit."""
    rng = np.random.default_rng(0)
    per_device = math.ceil(_MAX_SCORED_EXAMPLES / len(sources))
    counts = ClassCounts(card)
    notes: list[str] = []
    sizes = []

    def samples() -> Iterator[Dataset]:
        for data in _read(sources, card, notes):
            counts.add(data)
            sample = data.take(rng.permutation(len(data))[:per_device])
            sizes.append(len(sample))
            yield sample

    try:
        scores = score_outputs(open_for_applications(file, card), samples())
    # The runtimes raise bare ValueError or RuntimeError.
    except (ConfigError, ValueError, RuntimeError) as error:
        return replace(result, warnings=[*result.warnings, f"the model was not scored: {error}"])
    lines = [
        f"Before training, the {entry.title(card)} is {entry.score} on {sum(sizes):,} of your examples."
        for entry in scores
    ]
    if any(entry.score.metric is Metric.ERROR for entry in scores):
        lines.append("That is the mean absolute error. If your application's is lower, check the data's units.")
    warnings = result.warnings + counts.warnings() + warn_of_labeled_mistakes(scores)
    return replace(result, lines=result.lines + lines, warnings=warnings, scores=scores, notes=notes)


def _preview_objects(
    model: Model | OrdinaryModel, objects: Objects, parts: Iterator[Dataset], devices: Sequence[str]
) -> Preview:
    """Score an object detector. A low score does not stop training: it is normal for a stock model on new pictures."""
    rng = np.random.default_rng(0)
    lines: list[str] = []
    trial = PixelTrial(model)
    pictures: list[Matches] = []
    samples: list[Sample] = []
    counts: Counter[int] = Counter()
    per_device = math.ceil(_MAX_DETECTOR_PICTURES / len(devices))
    for device, data in zip(devices, parts, strict=True):
        lines = lines or list(_describe_pictures(model.card, data))
        counts.update(labeled(np.concatenate(data.y))[:, 0].astype(int).tolist())
        order = rng.permutation(len(data))
        is_trained_box = np.isin(data.y[..., 0], objects.trained) & (data.y[..., 3] > 0)
        for index in order[is_trained_box[order].any(axis=1)][:per_device]:
            trial.add(data, index)
        device_samples = []
        for index in order[:per_device]:
            x, y = data.batch(index[None])
            outputs = model.infer(x)
            pictures += match(outputs, y, objects)
            device_samples.append(Sample(x[0], labeled(y[0]), detect(outputs[0], objects, objects.threshold), device))
        device_samples.sort(key=lambda sample: not len(sample.labels))
        samples = (samples + device_samples[: math.ceil(_MAX_DRAWN_PICTURES / len(devices))])[:_MAX_DRAWN_PICTURES]
    listed = (
        f"{printable(objects.name_of(label))} {count:,}"
        for label, count in counts.most_common(_MAX_LISTED_CLASSES_OR_WARNINGS)
    )
    lines.append(f"Labeled boxes: {', '.join(listed) or 'none'}.")
    values = measure_matches(pictures, objects).values
    if scores := describe_detection_scores(values):
        lines.append(f"Before training, on {len(pictures):,} of your pictures: {scores}. So few are only a hint.")
    card = model.card
    warnings = warn_of_missing_classes(card, card.output, counts)
    f1 = _main_score(card, Metric.F1, values[Metric.F1])
    return _with_trial(Preview(lines, warnings, scores=[f1], samples=samples), trial, card)


def _main_score(card: ModelCard, metric: Metric, value: float) -> OutputScore:
    return OutputScore(card.output.name, Score(metric, value))


def _with_trial(result: Preview, trial: PixelTrial, card: ModelCard) -> Preview:
    """Add the pixel trial's finding. It stops training if the range was inferred, and warns if the user set it."""
    problem = trial.find_problem()
    if not problem:
        return result
    if result.stop_reason or card.inputs[0].infers_pixels:
        return _with_stop_reason(result, problem)
    return replace(result, warnings=[*result.warnings, problem])


def _with_stop_reason(result: Preview, problem: str) -> Preview:
    reason = f"{result.stop_reason}. In particular, {problem}" if result.stop_reason else problem
    return replace(result, stop_reason=reason)


def _preview_sound(model: Model | OrdinaryModel, parts: Iterator[Dataset], device_count: int) -> Preview:
    """Score a multi-label sound model by recall, because its accuracy is near 1 even if it finds nothing."""
    card = model.card
    rng = np.random.default_rng(0)
    hits: list[bool] = []
    counts: Counter[int] = Counter()
    for data in parts:
        counts.update(np.nonzero(data.y)[-1].tolist())
        for index in rng.permutation(len(data))[: math.ceil(_MAX_SCORED_EXAMPLES / device_count)]:
            x, y = data.batch(index[None])
            hits += answers_of(card.output, model.infer(x))[y > 0].astype(bool).tolist()
    score = f"the model finds {sum(hits):,} of {len(hits):,} labels in your clips"
    warnings = warn_of_missing_classes(card, card.output, counts)
    if len(hits) >= _MIN_EXAMPLES_TO_JUDGE and np.mean(hits) < _LOW_RECALL_THRESHOLD:
        warnings.append(f"{score}. {likely_causes(card, float(np.mean(hits)))}")
    scores = [_main_score(card, Metric.RECALL, float(np.mean(hits)))] if hits else []
    return Preview([f"Before training, {score}."], warnings, scores=scores)


def _describe_classes(card: ModelCard) -> list[str]:
    return [f"Classes: {list_classes(card.output, range(card.classes))}."] if card.class_names else []


def _read(sources: Mapping[str, DataSource], card: ModelCard, notes: list[str]) -> Iterator[Dataset]:
    for device, source in sources.items():
        try:
            data = source.load(card)
        except ConfigError as error:
            error.add_note(f"This happened on device {device}.")
            raise
        notes += (f"{device}: {note}" for note in data.notes)
        yield data


def _describe_pictures(card: ModelCard, data: Dataset) -> Iterator[str]:
    for model_input in card.inputs:
        if model_input.name in data.pixels:
            yield describe_resizing(model_input, card)
            yield describe_pixels(model_input)


def _preview_accuracy(card: ModelCard, labels: Array, answers: Array) -> Preview:
    accuracy = float(np.mean(labels == answers))
    chance = 1 / card.classes
    score = f"{accuracy:.1%} on {len(labels):,} of your examples, where guessing gives {chance:.1%}"
    causes = likely_causes(card, accuracy)
    stop_reason = ""
    if len(labels) >= _MIN_EXAMPLES_TO_JUDGE and is_near_chance(accuracy, chance):
        stop_reason = f"model {card.name} is trained, but scores near chance: {score}. {causes}"
    elif len(labels) >= _MIN_EXAMPLES_TO_JUDGE and _ignores_input(labels, answers):
        shuffled = f"{accuracy:.1%} of its answers are right, and about as many would be in a shuffled order"
        stop_reason = f"model {card.name} is trained, but scores near chance: {shuffled}. {causes}"
    lines = [f"Before training, the model scores {score}."]
    scores = [_main_score(card, Metric.ACCURACY, accuracy)]
    return Preview(lines, accuracy=accuracy, scores=scores, stop_reason=stop_reason)


def _ignores_input(labels: Array, answers: Array) -> bool:
    """Return whether the answers are no better than if shuffled, like the constant answer of a wrong pixel range."""
    classes, counts = np.unique(labels, return_counts=True)
    shuffled = np.dot(counts / len(labels), [np.mean(answers == label) for label in classes])
    return bool(
        counts.max() < _DOMINANT_CLASS_FRACTION * len(labels)
        and np.mean(labels == answers) < shuffled + _CHANCE_ACCURACY_MARGIN
    )
