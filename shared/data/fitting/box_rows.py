"""Validate, pad and count boxes. A *row* is a class number and a box."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from fleetfed.shared.data.fitting.frames import Frame, Size
from fleetfed.shared.data.names import first_names
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import Array, ExamplesError
from fleetfed.shared.model.boxes import MAX_CLASSES, MAX_LABELED_BOXES_PER_PICTURE, Objects
from fleetfed.shared.model.scoring.fomo_grid import merge_cells

ROW_FORMAT: Final = "class, center x, center y, width, height"
_MAX_OVERHANG_FRACTION: Final = 0.1
"""A box that extends further beyond the picture's edge is probably in another format, such as corner coordinates."""
_NEGLIGIBLE_OVERHANG_FRACTION: Final = 1e-3
_SAME_BOX_TOLERANCE: Final = 0.02


def check_row(row: Sequence[float], classes: int = MAX_CLASSES) -> None:
    """Raise `ValueError`, with the remedy, unless these five numbers are a class and a box."""
    label, x, y, width, height = row
    if not 0 <= label < classes or label % 1:
        raise ValueError(f"expected a class from 0 to {classes - 1}, found {label:g}. Correct the class")
    box = f"the box ({x:g}, {y:g}, {width:g}, {height:g})"
    if max(x, y, width, height) >= 2:
        raise ValueError(f"{box} is not in shares from 0 to 1. Divide pixels by the picture's width and height")
    if not (width > 0 and height > 0):
        raise ValueError(f"{box} needs a width and a height above 0. Correct or remove the box")
    extent = max(abs(x - 0.5) + width / 2, abs(y - 0.5) + height / 2)
    if not (0 <= x <= 1 and 0 <= y <= 1 and extent <= 0.5 + _MAX_OVERHANG_FRACTION):
        raise ValueError(f"{box} is not within the picture. Give its center and size, not its corners")


def as_target(rows: Sequence[Sequence[float]]) -> Array:
    """Pad one picture's rows. Raise `ValueError` for too many: a dropped object would be learned as background."""
    if len(rows) > MAX_LABELED_BOXES_PER_PICTURE:
        raise ValueError(
            f"expected at most {MAX_LABELED_BOXES_PER_PICTURE} boxes, found {len(rows)}. "
            "Cut the picture into smaller ones"
        )
    target = np.zeros((MAX_LABELED_BOXES_PER_PICTURE, 5), np.float32)
    target[: len(rows)] = np.reshape(rows, (-1, 5))
    return target


def are_same(first: Sequence[Sequence[float]], second: Sequence[Sequence[float]]) -> bool:
    """Return whether two lists have the same rows, apart from their order and from rounding to pixels."""
    if len(first) != len(second) or not first:
        return len(first) == len(second)
    is_close = np.abs(np.array(first)[:, None] - np.array(second)).max(axis=2) < _SAME_BOX_TOLERANCE
    return bool(is_close.any(axis=0).all() and is_close.any(axis=1).all())


def place(rows: Array, frame: Frame, *, keeps_centers: bool) -> Array:
    """Return rows of shape (k, 5) in fractions of the input, without those whose center is cropped away.

    Any other box is cut at the picture's visible edge. With ``keeps_centers``, it shrinks on both sides instead.
    """
    boxes = frame.to_input(rows[:, 1:])
    centers, sizes = boxes[:, :2], boxes[:, 2:]
    start, end = np.maximum(frame[:2], 0), np.minimum(np.add(frame[:2], frame[2:]), 1)
    if keeps_centers:
        sizes = np.minimum(sizes, 2 * np.minimum(centers - start, end - centers))
    low, high = np.maximum(centers - sizes / 2, start), np.minimum(centers + sizes / 2, end)
    is_visible = ((start < centers) & (centers < end)).all(axis=1)
    placed: Array = np.column_stack([rows[:, 0], (low + high) / 2, high - low])[is_visible]
    return placed


def thin_out(rows: Array, objects: Objects | None, size: Size) -> tuple[Array, Array]:
    """Return the rows that fit in a target, and the area of the other objects, as booleans of shape (height, width).

    That area must be covered, or its objects would be learned as background. Boxes of untrained classes go first.
    """
    is_trained = np.isin(rows[:, 0], objects.trained) if objects else np.ones(len(rows), np.bool_)
    kept, surplus = np.split(np.lexsort((rows[:, 1], ~is_trained)), [MAX_LABELED_BOXES_PER_PICTURE])
    area = np.zeros(size[::-1], np.bool_)
    for chosen, is_covered in ((surplus[is_trained[surplus]], True), (kept, False)):
        for _, x, y, width, height in rows[chosen] * (1, *size, *size):
            left, top = (max(round(edge), 0) for edge in (x - width / 2, y - height / 2))
            area[top : round(y + height / 2), left : round(x + width / 2)] = is_covered
    return rows[kept], area


def are_cells(y: Any, objects: Objects | None) -> bool:
    """Return whether targets give a class for each cell of a FOMO's grid, as indices or one-hot, instead of boxes."""
    if not (objects and objects.grid):
        return False
    try:
        values = np.asarray(y)
    except ValueError:
        return False
    if values.shape[1:] not in (objects.grid, (*objects.grid, 1), (*objects.grid, 1 + objects.classes)):
        return False
    # A grid of five columns has the shape of rows, but the center of a box is not an integer.
    return values.dtype.kind in "biuf" and not (values.shape[2:] == (5,) and (values % 1).any())


def _rows_of_cells(cells: Array, objects: Objects) -> list[list[float]]:
    """Return a row for each group of touching cells of a class. Class 0 of ``cells`` is the background."""
    cells = cells.reshape(*objects.grid, -1)
    if cells.shape[2] > 1:
        if not (np.isin(cells, (0, 1)).all() and (cells.sum(axis=2) == 1).all()):
            raise ValueError("the label of a cell is not one-hot. Mark exactly one class, or the background")
        cells = cells.argmax(axis=2)
    cells = cells.reshape(objects.grid)
    if not np.isin(cells, range(1 + objects.classes)).all():
        raise ValueError(f"expected 0 for the background or a class from 1 to {objects.classes} in each cell")
    labels = np.unique(cells[cells > 0])
    if any(sliding_window_view(np.pad(cells == label, 1), (3, 3)).all(axis=(2, 3)).any() for label in labels):
        raise ValueError(
            "a class fills 3 x 3 cells like a mask, but a FOMO takes one cell for each object. Mark only the centers. "
            "To train a segmentation, build with --output-tensor for the tensor before the softmax"
        )
    return [[label - 1.0, *box] for label in labels for _, box in merge_cells(cells == label, 1)]


def is_ragged(y: Any, pictures: int) -> bool:
    """Return whether targets are a list with a varying number of rows for each picture."""
    if not isinstance(y, list | tuple) or len(y) != pictures:
        return False
    shapes = {np.shape(picture_rows) for picture_rows in y}
    return len(shapes) > 1 and all(shape == (0,) or shape[1:] == (5,) for shape in shapes)


def stack(y: Any, where: str) -> Array:
    """Return the rows of each picture as one padded array, with at least `MAX_LABELED_BOXES_PER_PICTURE` rows for each.

    Raises:
        DataError: the boxes are not rows of five numbers.
    """
    expected = f"{where}: an object detector needs boxes of shape (k, 5) for each picture"
    remedy = f"Give each box as five numbers: {ROW_FORMAT}"
    try:
        pictures = [np.asarray(picture_rows, np.float32) for picture_rows in y]
    except (ValueError, TypeError) as error:
        raise DataError(DataProblem.UNFIT, f"{expected} ({error}). {remedy}") from error
    for index, rows in enumerate(pictures):
        if rows.shape != (0,) and rows.shape[1:] != (5,):
            raise DataError(DataProblem.UNFIT, f"{expected}, but example {index + 1} has shape {rows.shape}. {remedy}")
    padded = np.zeros((len(pictures), max([MAX_LABELED_BOXES_PER_PICTURE, *map(len, pictures)]), 5), np.float32)
    for target, rows in zip(padded, pictures, strict=True):
        target[: len(rows)] = rows.reshape(-1, 5)
    return padded


def fit(y: Array, objects: Objects, where: str) -> tuple[Array, list[str]]:
    """Return the targets for padded rows of shape (n, k, 5) or for labels that `are_cells`, and notes for the user.

    Raises:
        DataError: the shape is wrong. It is an `ExamplesError` if individual pictures have unusable boxes.
    """
    has_cells = are_cells(y, objects)
    padded = stack(np.empty((len(y), 0)) if has_cells else y, where)
    targets = padded[:, :MAX_LABELED_BOXES_PER_PICTURE]
    is_valid = np.ones(len(y), np.bool_)
    message = ""
    for index, picture in enumerate(padded):
        try:
            rows = _rows_of_cells(y[index], objects) if has_cells else picture[picture.any(axis=1)].tolist()
            for row in rows:
                check_row(row, objects.classes)
            targets[index] = as_target(rows)
        except ValueError as error:
            is_valid[index] = False
            message = message or f"{where}: example {index + 1}: {error}"
    if message:
        raise ExamplesError(DataProblem.UNFIT, message, is_valid)
    notes = list(_note_classes(count_classes(targets), objects))
    if clipped := sum(map(_clip, targets)):
        notes.append(f"clipped {clipped} boxes at the edge of their picture")
    return np.ascontiguousarray(targets), notes


def _clip(target: Array) -> int:
    """Clip one picture's boxes in place; return how many have changed."""
    center = target[:, 1:3]
    size = target[:, 3:]
    low, high = np.maximum(center - size / 2, 0), np.minimum(center + size / 2, 1)
    is_outside = (size - (high - low) > _NEGLIGIBLE_OVERHANG_FRACTION).any(axis=1)
    target[is_outside, 1:] = np.hstack([(low + high) / 2, high - low])[is_outside]
    return int(is_outside.sum())


def _note_classes(counts: Counter[int], objects: Objects) -> Iterator[str]:
    if not counts:
        yield (
            "no picture has a box. A fleet that trains only on false alarms learns to detect nothing. "
            "Also label pictures with real objects, on this device or on others"
        )
    untrained = sorted(counts.keys() - set(objects.trained))
    if not untrained:
        return
    untrained_names = first_names([objects.name_of(number) for number in untrained])
    remedy = "Check the labels' classes, or name them with --train-class when you build the model"
    if len(untrained) == len(counts):
        trained = first_names([objects.name_of(number) for number in objects.trained])
        yield (
            f"all boxes are of {untrained_names}, and none of a trained class. "
            f"The model will unlearn {trained}. {remedy}"
        )
    else:
        boxes = sum(counts[number] for number in untrained)
        effect = "teach nothing" if objects.grid else "teach only positions"
        yield f"{boxes} boxes are of classes that are not trained ({untrained_names}), and {effect}. {remedy}"


def count_classes(y: Array) -> Counter[int]:
    """Return the number of boxes of each class, in one target or in many."""
    return Counter(y[..., 0][y[..., 3] > 0].astype(int).tolist())


def are_boxes(y: Array) -> bool:
    """Return whether targets have the form of padded rows. Use it only if no model card is available."""
    if y.shape[2:] != (5,) or y.dtype.kind != "f" or not y.size:
        return False
    has_sizes = y[y.any(axis=2), 3:].all()
    return bool(has_sizes and y.min() >= 0 and y[..., 1:].max() < 2 and not (y[..., 0] % 1).any())


def main_classes(y: Array) -> Array:
    """Return the most frequent class of each picture; -1 for one without boxes."""
    return np.array([max(counts, key=counts.__getitem__, default=-1) for counts in map(count_classes, y)], np.int32)
