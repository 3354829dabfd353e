"""Read YOLO's label files, which have a line for each object of one picture."""

from __future__ import annotations

import os
from contextlib import closing
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from fleetfed.shared.data.fitting.box_rows import ROW_FORMAT, check_row
from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.formats.folders.boxes.data_yaml import YAML_SUFFIXES
from fleetfed.shared.data.formats.folders.folder import has_media, is_picture
from fleetfed.shared.data.text.lines import number_lines, read_blocks
from fleetfed.shared.data.text.numbers import to_float
from fleetfed.shared.errors import DataError, DataProblem

SUFFIX: Final = ".txt"
_MAX_LINES: Final = 10_000
_MIN_POLYGON_VALUES: Final = 6
_MAX_POLYGON_OVERHANG: Final = 0.1


def has_boxes(directory: Path) -> bool:
    """Return whether a directory has such files in ``labels``, or beside its pictures with a list of classes."""
    # Unlike the methods of `Path`, the `os.path` functions do not raise if access to the directory is denied.
    if all(os.path.isdir(directory / name) for name in ("images", "labels")):
        return not has_media(directory / "labels")
    paths = listing.peek(directory)
    if any(fnmatch(path.name, "obj_*_data") for path in paths):
        return True
    lists = ("classes.txt", "obj.names", "_darknet.labels")
    has_names = any(path.name in lists or path.suffix.lower() in YAML_SUFFIXES for path in paths)
    # A classifier's directory may have a stray list of names too, so also require a label file.
    return has_names and any(os.path.isfile(path.with_suffix(SUFFIX)) for path in filter(is_picture, paths))


def read_rows(path: Path, encoding: str, classes: int, *, has_keypoints: bool) -> list[tuple[int, list[float]]]:
    """Return the number of each line with its class and its box. Raise `DataError` or `OSError` if one is unusable."""
    rows: list[tuple[int, list[float]]] = []
    with closing(read_blocks(path, encoding)) as blocks:
        for number, line in number_lines(blocks):
            try:
                if len(rows) == _MAX_LINES:
                    raise ValueError(f"a picture may have {_MAX_LINES:,} boxes. Cut it into smaller ones")
                rows.append((number, _parse(line, has_keypoints=has_keypoints)))
                check_row(rows[-1][1], classes)
            except ValueError as error:
                raise DataError(DataProblem.UNFIT, f"{path}: line {number}: {error}") from error
    return rows


def _parse(line: str, *, has_keypoints: bool) -> list[float]:
    try:
        label, *values = map(to_float, line.split())
    except ValueError:
        label, values = 0, []
    if len(values) == 4 or (len(values) > 4 and has_keypoints):
        return [label, *values[:4]]
    is_inside = all(abs(value - 0.5) <= 0.5 + _MAX_POLYGON_OVERHANG for value in values)
    if len(values) >= _MIN_POLYGON_VALUES and not len(values) % 2 and is_inside:
        left, right, top, bottom = min(values[::2]), max(values[::2]), min(values[1::2]), max(values[1::2])
        return [label, (left + right) / 2, (top + bottom) / 2, right - left, bottom - top]
    remedy = "Correct or remove the line"
    if len(values) > 4:
        remedy = "Export without confidences, track ids or angles. Keypoints need `kpt_shape` in the YAML file"
    raise ValueError(f"expected 5 numbers ({ROW_FORMAT}) or a polygon, found {line.strip()[:60]!r}. {remedy}")
