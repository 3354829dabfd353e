"""Bounding boxes in the example store.

An application does not know the model's classes, so it stores class names. The device converts them to class indices.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting import box_rows as rows
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.boxes import MAX_LABELED_BOXES_PER_PICTURE

Boxes = Iterable[Iterable[Any]]
"""For each box of a picture: its class name or number, center x, center y, width and height."""
_NAMES_ARRAY_KEY: Final = "box_class_names"
"""The array with the class name for each row of ``y``. If a name is empty, the row itself holds the class index."""


def pack_boxes(boxes: Boxes) -> dict[str, Array]:
    """Return the arrays that store one picture's boxes; raise `ConfigError` if one is invalid."""
    try:
        named_rows = [_split(box) for box in boxes]
    except (ValueError, TypeError) as error:
        problem = f"expected a list of ({rows.ROW_FORMAT}), got {boxes!r:.80}"
        raise ConfigError(f"boxes: {problem}. Pass one such tuple for each box, or [] for none") from error
    # Rows of zeros are padding.
    named_rows = [(name, row) for name, row in named_rows if name or any(row)]
    try:
        for _, row in named_rows:
            rows.check_row(row)
        target = rows.as_target([row for _, row in named_rows])
    except ValueError as error:
        raise ConfigError(f"boxes: {error}") from error
    names = [name for name, _ in named_rows] + [""] * (MAX_LABELED_BOXES_PER_PICTURE - len(named_rows))
    return {"y": target, _NAMES_ARRAY_KEY: np.array(names)}


def _split(box: Iterable[Any]) -> tuple[str, list[float]]:
    label, x, y, width, height = box
    name = label.strip() if isinstance(label, str) else ""
    return name, [float(value) for value in (0 if name else label, x, y, width, height)]


def with_class_numbers(batches: Iterable[Examples], intake: Intake, targets: Targets) -> Iterator[Examples]:
    """Replace the class names of boxes with the model's class indices. Skip pictures with an unknown name."""
    for batch in batches:
        if _NAMES_ARRAY_KEY not in batch.inputs:
            yield batch
            continue
        arrays = dict(batch.inputs)
        names = arrays.pop(_NAMES_ARRAY_KEY)
        is_valid = np.ones(len(names), np.bool_)
        if targets.objects or targets.card is None:
            for index, (target, box_names) in enumerate(zip(arrays["y"], names, strict=True)):
                try:
                    target[box_names != "", 0] = [targets.number_of_name(name) for name in box_names.tolist() if name]
                except ValueError as error:
                    is_valid[index] = False
                    intake.skip(DataError(DataProblem.UNFIT, f"{intake.where}: {error}. Add only the model's classes"))
        yield Examples(arrays, None, origins=batch.origins).take(is_valid)
