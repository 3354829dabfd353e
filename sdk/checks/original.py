"""Score the model that the user brought and the result of training, on the same examples.

Both files are scored here, after the run. The history's scores would not do: they may come from different devices or
metrics, old ones are deleted, and none is that of the file that applications run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from fleetfed.sdk.checks.missing_classes import ClassCounts
from fleetfed.sdk.checks.output_scores import (
    OutputScore,
    open_for_applications,
    score_outputs,
    warn_of_labeled_mistakes,
)
from fleetfed.sdk.checks.preview import is_scored
from fleetfed.sdk.comparison.experiment import InitialModel
from fleetfed.sdk.data.device_data import DeviceData
from fleetfed.sdk.data.sources import DataSource
from fleetfed.shared.aggregate.outliers import drop_outliers
from fleetfed.shared.data.dataset import Dataset, declared_part
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.ordinary.write_back import differs_from_import, original_of
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire.metric import Metric

_UNITS_ADVICE: Final = (
    "If the original scores better in your application than here, check the data's units. Training on another unit "
    "makes the file worse, although these scores rise."
)
_WORSE_ADVICE: Final = "Keep the original, lower the learning rate, or check the devices' data."
_UNCOVERED_CLASSES_NOTE: Final = "Neither score covers the classes that the data lacks."
_FEW_EXAMPLES: Final = 100
"""With fewer, the standard error of an accuracy can exceed five points."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunData:
    """The data of a run.

    Attributes:
        devices: Each device's data, by its id.
        validation: The validation set, if any.
        is_private: Whether the run has differential privacy, whose accounting covers no scores of the devices' data.
    """

    devices: Mapping[str, DataSource]
    validation: DataSource | None
    is_private: bool


@dataclass(frozen=True, slots=True)
class ScorePair:
    """One metric of one output, for the original and for the result. ``title`` names both for the user."""

    title: str
    original: OutputScore
    result: OutputScore

    @property
    def is_worse(self) -> bool:
        """Whether the result's score is worse, or not a number."""
        before = self.original.score
        after = self.result.score
        return not (after.value <= before.value if before.metric.lower_is_better else after.value >= before.value)

    @property
    def is_better(self) -> bool:
        """Whether the result's score is better, by enough to show in the printed figures."""
        return not self.is_worse and str(self.result.score) != str(self.original.score)

    def __str__(self) -> str:
        mark = " (worse)" if self.is_worse else ""
        return f"{self.title}: original {self.original.score}, result {self.result.score}{mark}"

    def to_json(self) -> dict[str, Any]:
        """Return plain values."""
        table = self.original.to_json()
        original = table.pop("value")
        return table | {"original": original, "result": self.result.to_json()["value"]}


@dataclass(frozen=True, slots=True, kw_only=True)
class OriginalComparison:
    """The original's scores beside the result's.

    Attributes:
        original, result, examples: What was scored, and on what, in words.
        scores: The scores. They are empty if there is a ``problem``.
        problem: Why the two cannot be scored on the same examples, or an empty string.
        warnings: Why the scores may mislead, such as classes that the devices' data lacks.
        previewed: Those ``warnings`` on missing classes that were given before training.
        takes_pictures: Whether all inputs are pictures, which have no unit.
        is_unchanged: Whether the result is the very file that the first round started from.
    """

    original: str = ""
    result: str = ""
    examples: str = ""
    scores: list[ScorePair] = field(default_factory=list)
    problem: str = ""
    warnings: list[str] = field(default_factory=list)
    previewed: list[str] = field(default_factory=list)
    takes_pictures: bool = False
    is_unchanged: bool = False

    def lines(self) -> list[str]:
        """Return the lines that end a run, beginning with the verdict."""
        warnings = [f"Warning: {warning}" for warning in self.warnings if warning not in self.previewed]
        if self.problem:
            return [f"The result is not compared with the original: {self.problem}.", *warnings]
        has_gain = any(pair.is_better for pair in self.scores)
        has_loss = any(pair.is_worse for pair in self.scores)
        lines = [
            _verdict(has_gain=has_gain, has_loss=has_loss, is_unchanged=self.is_unchanged),
            f"The original ({self.original}) and the result ({self.result}), on {self.examples}:",
            *(f"  {pair}" for pair in self.scores),
        ]
        if self.previewed:
            lines.append(_UNCOVERED_CLASSES_NOTE)
        if has_gain and not self.takes_pictures:
            lines.append(_UNITS_ADVICE)
        return lines + warnings

    def to_json(self) -> dict[str, Any]:
        """Return plain values."""
        return {
            "original": self.original,
            "result": self.result,
            "examples": self.examples,
            "scores": [pair.to_json() for pair in self.scores],
            "problem": self.problem,
            "warnings": self.warnings,
        }


def _verdict(*, has_gain: bool, has_loss: bool, is_unchanged: bool) -> str:
    if is_unchanged and not (has_gain or has_loss):
        return "The result is still the original, because no trained version has replaced it."
    if has_gain and has_loss:
        return "The result is better than the original in some scores, and worse in others."
    if has_loss:
        return f"The result scores worse than the original. {_WORSE_ADVICE}"
    return f"The result scores {'better than' if has_gain else 'the same as'} the original."


def compare_with_original(
    first: InitialModel | None, result: InitialModel, result_name: str, data: RunData
) -> OriginalComparison:
    """Score the original and the result. A failure becomes the ``problem``, so that a finished run is never lost.

    Args:
        first: The model that the first round started from; None if it is no longer known.
        result: The trained model.
        result_name: What the result is, such as "the last version".
        data: The run's data.
    """
    if not result.card.signatures and result.module is None:
        return OriginalComparison(problem="the model has only weights, so only its trainer can score it")
    takes_pictures = all(len(each.shape) == 3 and each.pixel_rule for each in result.card.inputs)
    is_unchanged = first is not None and first.file == result.file
    comparison = OriginalComparison(result=result_name, takes_pictures=takes_pictures, is_unchanged=is_unchanged)
    try:
        held_out_sizes, missing_classes, unread = _count_examples(data.devices, result.card)
        warnings = missing_classes + unread
        start = first or result
        previewed = missing_classes if is_scored(start.file, start.card) else []
        comparison = replace(comparison, warnings=warnings, previewed=previewed)
        read_parts, examples = _choose_examples(data, held_out_sizes, result.card)
        original, original_name = _open_original(first, result)
        before = score_outputs(original, read_parts())
        after = score_outputs(open_for_applications(result.file, result.card, result.module), read_parts())
        pairs = [ScorePair(old.title(result.card), old, new) for old, new in zip(before, after, strict=True)]
    except Exception as error:  # noqa: BLE001 - a user's PyTorch module can raise anything
        return replace(comparison, problem=str(error).rstrip(".") or type(error).__name__)
    if not pairs:
        return replace(comparison, problem="the file cannot compute a score for any of its outputs")
    if data.validation is None and len(held_out_sizes) > 1:
        pairs = [_as_pooled(pair) for pair in pairs]
    warnings += warn_of_labeled_mistakes(before)
    return replace(comparison, original=original_name, examples=examples, scores=pairs, warnings=warnings)


def _as_pooled(pair: ScorePair) -> ScorePair:
    """Tell a balanced accuracy from the release's score, which is the mean of each device's own."""
    is_balanced = pair.result.score.metric is Metric.BALANCED_ACCURACY
    return replace(pair, title=f"{pair.title} of the pooled examples") if is_balanced else pair


def _count_examples(devices: Mapping[str, DataSource], card: ModelCard) -> tuple[dict[str, int], list[str], list[str]]:
    """Return each device's number of held-out examples, and the warnings of missing classes and of unread data."""
    counts = ClassCounts(card)
    held_out_sizes = {}
    unread = []
    for name, source in devices.items():
        parts = _read_device(source, card)
        if parts is None:
            unread.append(name)
            continue
        training, holdout = parts
        counts.add(training)
        counts.add(holdout)
        if len(holdout):
            held_out_sizes[name] = len(holdout)
    if len(unread) == len(devices):
        return {}, [], []
    warnings = []
    if unread:
        warnings.append(f"the data of {len(unread):,} of the devices, such as {unread[0]}, cannot be read here")
    return held_out_sizes, counts.warnings(), warnings


def _read_device(source: DataSource, card: ModelCard) -> tuple[Dataset, Dataset] | None:
    if not source.is_readable:
        return None
    # The run has already reported any errors in the data.
    try:
        return _split(source, card)
    except ConfigError:
        return None


def _split(source: DataSource, card: ModelCard) -> tuple[Dataset, Dataset]:
    """Return a device's training and held-out examples, without repeating the notes that the run has shown."""
    return DeviceData(source).read(card)


def _choose_examples(
    data: RunData, held_out_sizes: Mapping[str, int], card: ModelCard
) -> tuple[Callable[[], Iterable[Dataset]], str]:
    """Return a function that reads examples that no device has trained on, and their description."""
    if source := data.validation:
        validation = drop_outliers(declared_part(source.load(card), held_out=True), card)
        return lambda: [validation], _describe_examples(len(validation), "examples of the validation set")
    if data.is_private:
        raise ConfigError("differential privacy does not cover scores on the devices' data. Add a validation set")
    if not held_out_sizes:
        raise ConfigError("no held-out examples can be read here. Add a validation set, or set `holdout` above 0")

    # Held-out examples are a view of all their device's data, so only one device's are kept at a time.
    def read_held_out() -> Iterator[Dataset]:
        for name in held_out_sizes:
            _, held_out = _split(data.devices[name], card)
            yield held_out

    devices = f"{len(held_out_sizes):,} device{'s' * (len(held_out_sizes) > 1)}"
    return read_held_out, _describe_examples(sum(held_out_sizes.values()), f"held-out examples of {devices}")


def _describe_examples(count: int, kind: str) -> str:
    caveat = ", which are too few to trust a small difference" if count < _FEW_EXAMPLES else ""
    return f"the same {count:,} {kind}{caveat}"


def _open_original(first: InitialModel | None, result: InitialModel) -> tuple[Model | OrdinaryModel, str]:
    """Return the original, and what it is. Every version of an imported model carries the file that it came from."""
    source_model = first or result
    card = source_model.card
    if (card.inputs, card.outputs) != (result.card.inputs, result.card.outputs):
        raise ConfigError("a model with other inputs or outputs has replaced it")
    if card.runs_written_back:
        return OrdinaryModel(original_of(source_model.file, card), card), "the imported file"
    if first is None or differs_from_import(first.file, first.card):
        raise ConfigError("this run continues a later version, and does not have the original's weights")
    return first.open(), "the model that you passed for round 1"
