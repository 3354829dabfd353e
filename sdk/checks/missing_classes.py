"""Warn of classes that a trained model knows, and that the devices' data lacks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

import numpy as np

from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.arrays import part_of
from fleetfed.shared.model.card import ModelCard, Output, Task
from fleetfed.shared.model.scoring.detections import labeled
from fleetfed.shared.system.console import printable

_MAX_LISTED_CLASSES: Final = 12


class ClassCounts:
    """Counts the labels of each output, one dataset at a time."""

    def __init__(self, card: ModelCard) -> None:
        self._card = card
        self._counts = {output.name: Counter[int]() for output in card.outputs}

    def add(self, data: Dataset) -> None:
        """Count the labels of some examples."""
        if not len(data):
            return
        for output in filter(_has_labels, self._card.outputs):
            targets = part_of(data.y, output.name)
            if output.objects:
                labels = labeled(np.concatenate(targets))[:, 0].astype(int)
            elif output.task is Task.MULTI_LABEL:
                labels = np.nonzero(targets)[-1]
            else:
                labels = targets
            self._counts[output.name].update(labels.tolist())

    def warnings(self) -> list[str]:
        """Return the result of `warn_of_missing_classes` for all outputs."""
        warnings = []
        for output in filter(_has_labels, self._card.outputs):
            warnings += warn_of_missing_classes(self._card, output, self._counts[output.name])
        return warnings


def _has_labels(output: Output) -> bool:
    """Return whether examples have labels. Tokens and pixels do not count: no text uses a whole vocabulary."""
    if output.task is Task.CLASSIFICATION:
        return not output.target_shape
    return output.task in (Task.MULTI_LABEL, Task.OBJECT_DETECTION)


def warn_of_missing_classes(card: ModelCard, output: Output, counts: Counter[int]) -> list[str]:
    """Return warnings about the classes of an output that training can ruin, given each class's number of labels."""
    if objects := output.objects:
        unlabeled = [label for label in objects.trained if not counts[label]]
        return [
            f"the trained class {printable(objects.name_of(label))} has no label, so the model would unlearn it. Label "
            "pictures that show it, or check --train-class and the class numbers in the labels"
            for label in unlabeled[:_MAX_LISTED_CLASSES]
        ]
    missing = [number for number in range(output.classes) if not counts[number]]
    if not missing or card.rehearsal is not None:
        return []
    remedy = "Add examples of them"
    if card.is_imported and len(card.outputs) == 1:
        remedy += ", or build the model with --examples and --rehearse"
    where = f" in output {printable(output.name)}" if len(card.outputs) > 1 else ""
    lacking = f"the data lacks {len(missing):,} of the model's classes{where} ({list_classes(output, missing)})"
    risk = "The model rehearses blends, but training can still harm them" if card.blends else "Training can ruin them"
    return [f"{lacking}. {risk}, and the fleet's scores will not show that. {remedy}"]


def list_classes(output: Output, numbers: Sequence[int]) -> str:
    """Return the first few of some classes as text, with their names if they have any."""
    shown = []
    for number in numbers[:_MAX_LISTED_CLASSES]:
        name = printable(output.class_names[number].partition(", ")[0]) if output.class_names else ""
        shown.append(f"{name} = {number}" if name else str(number))
    more = len(numbers) - len(shown)
    return ", ".join(shown) + (f" and {more:,} more" if more else "")
