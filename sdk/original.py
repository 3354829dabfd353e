"""Score the model that the user brought and the result of training, on the same examples.

Both files are scored here, after the run. The history's scores would not do: they may come from different devices or
metrics, old ones are deleted, and none is that of the file that applications run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from fleetfed.device.training.data import TrainingData
from fleetfed.sdk.comparison.experiment import InitialModel
from fleetfed.sdk.data.sources import DataSource
from fleetfed.sdk.missing_classes import ClassCounts
from fleetfed.sdk.output_scores import OutputScore, open_for_applications, score_outputs, warn_of_labeled_mistakes
from fleetfed.shared.aggregate.outliers import drop_outliers
from fleetfed.shared.data import dataset
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.interpreter import Model
from fleetfed.shared.model.ordinary import OrdinaryModel
from fleetfed.shared.model.write_back import differs_from_import, original_of
from fleetfed.shared.wire.metric import Metric

_UNITS_ADVICE: Final = (
    "If the original scores better in your application than below, check the data's units. Training on another unit "
    "makes the file worse, although these scores rise."
)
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

    def __str__(self) -> str:
        before = self.original.score
        after = self.result.score
        is_as_good = after.value <= before.value if before.metric.lower_is_better else after.value >= before.value
        return f"{self.title}: original {before}, result {after}{'' if is_as_good else ' (worse)'}"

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
        warnings: Why the scores may mislead, such as classes that the devices' training data lacks.
    """

    original: str = ""
    result: str = ""
    examples: str = ""
    scores: list[ScorePair] = field(default_factory=list)
    problem: str = ""
    warnings: list[str] = field(default_factory=list)

    def lines(self) -> list[str]:
        """Return the lines that end a run."""
        if self.problem:
            lines = [f"The result is not compared with the original: {self.problem}."]
        else:
            lines = [
                _UNITS_ADVICE,
                f"The original ({self.original}) and the result ({self.result}), on {self.examples}:",
            ]
            lines += (f"  {pair}" for pair in self.scores)
        return [*lines, *(f"Warning: {warning}" for warning in self.warnings)]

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
    comparison = OriginalComparison(result=result_name)
    try:
        held_out_sizes, warnings = _count_examples(data.devices, result.card)
        comparison = replace(comparison, warnings=warnings)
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


def _count_examples(devices: Mapping[str, DataSource], card: ModelCard) -> tuple[dict[str, int], list[str]]:
    """Return the number of held-out examples of each device that has any, and the warnings about the devices' data."""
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
        if len(holdout):
            held_out_sizes[name] = len(holdout)
    if len(unread) == len(devices):
        return {}, []
    warnings = counts.warnings()
    if unread:
        warnings.append(f"the data of {len(unread):,} of the devices, such as {unread[0]}, cannot be read here")
    return held_out_sizes, warnings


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
    return TrainingData(source.config, arrays=source.arrays, on_note=lambda _: None).read(card)


def _choose_examples(
    data: RunData, held_out_sizes: Mapping[str, int], card: ModelCard
) -> tuple[Callable[[], Iterable[Dataset]], str]:
    """Return a function that reads examples that no device has trained on, and their description."""
    if source := data.validation:
        validation = drop_outliers(dataset.load(source.config, card, arrays=source.arrays), card)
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
