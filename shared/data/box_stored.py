"""Boxes in the example store. An application has no model card, so class names are kept until a device reads them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

import numpy as np

from fleetfed.shared.data import box_rows as rows
from fleetfed.shared.data.fingerprints import SourcedBatch
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.data.targets import Targets
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.boxes import MAX_BOXES

Boxes = Iterable[Iterable[Any]]
"""For each box of a picture: its class name or number, center x, center y, width and height."""
_NAMES: Final = "box_class_names"
"""The array with a name for each row of ``y``. Where it is empty, the row has the class number."""


def pack_boxes(boxes: Boxes) -> dict[str, Array]:
    """Return the arrays that store one picture's boxes; raise `ConfigError` if one is invalid."""
    try:
        given = [_split(box) for box in boxes]
    except (ValueError, TypeError) as error:
        found = f"expected a list of ({rows.FORM}), got {boxes!r:.80}"
        raise ConfigError(f"boxes: {found}. Pass one such tuple for each box, or [] for none") from error
    # Rows of zeros are padding.
    given = [(name, row) for name, row in given if name or any(row)]
    try:
        for _, row in given:
            rows.check_row(row)
        target = rows.as_target([row for _, row in given])
    except ValueError as error:
        raise ConfigError(f"boxes: {error}") from error
    names = [name for name, _ in given] + [""] * (MAX_BOXES - len(given))
    return {"y": target, _NAMES: np.array(names)}


def _split(box: Iterable[Any]) -> tuple[str, list[float]]:
    label, x, y, width, height = box
    name = label.strip() if isinstance(label, str) else ""
    return name, [float(each) for each in (0 if name else label, x, y, width, height)]


def with_class_numbers(batches: Iterable[SourcedBatch], intake: Intake, targets: Targets) -> Iterator[SourcedBatch]:
    """Replace the class names of boxes by the model's numbers, and skip the pictures with an unknown one."""
    for batch in batches:
        if _NAMES not in batch.arrays:
            yield batch
            continue
        arrays = dict(batch.arrays)
        names = arrays.pop(_NAMES)
        good = np.ones(len(names), np.bool_)
        if targets.objects or targets.card is None:
            for at, (target, own) in enumerate(zip(arrays["y"], names, strict=True)):
                try:
                    target[own != "", 0] = [targets.named(name) for name in own.tolist() if name]
                except ValueError as error:
                    good[at] = False
                    intake.skip(DataError(DataProblem.UNFIT, f"{intake.where}: {error}. Add only the model's classes"))
        yield SourcedBatch({name: part[good] for name, part in arrays.items()}, batch.origins[good])
