"""Read Edge Impulse's files that list the boxes of many pictures: ``bounding_boxes.labels`` and ``info.labels``.

Both are JSON. A box has a class name, and its left edge, top edge, width and height in pixels.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from fleetfed.shared.data.text.lines import read_start
from fleetfed.shared.errors import DataError, DataProblem

_BOXES_FILE: Final = "bounding_boxes.labels"
_INFO_FILE: Final = "info.labels"
_MAX_FILE_CHARACTERS: Final = 1 << 24
"""This holds about 60,000 pictures."""
_PEEKED_CHARACTERS: Final = 1 << 20
_BOX_PATTERN: Final = re.compile(r'"boundingBoxes"\s*:\s*\[\s*\{')
_LINES_MARKER: Final = '{"__ndjson":true,'
"""A large ``info.labels`` begins with this, and has one JSON object on each line."""
_BOX_KEYS: Final = ("x", "y", "width", "height")


def is_box_list(path: Path) -> bool:
    """Return whether a file has the name of such a list."""
    return path.name.lower() in (_BOXES_FILE, _INFO_FILE)


def has_box_list(directory: Path) -> bool:
    """Return whether a directory has such a list. A classifier's export also has an ``info.labels``, without boxes."""
    if os.path.isfile(directory / _BOXES_FILE):
        return True
    info = directory / _INFO_FILE
    try:
        return info.is_file() and bool(_BOX_PATTERN.search(read_start(info, "utf-8", _PEEKED_CHARACTERS)))
    except OSError:
        return False


def read_box_list(path: Path, encoding: str) -> list[tuple[Path, Any]]:
    """Return each picture's path, relative to the list's directory, and its boxes for `parse_box`.

    Raises:
        DataError: the file is not such a list.
        OSError: the file cannot be read.
    """
    text = read_start(path, encoding, _MAX_FILE_CHARACTERS + 1)
    if len(text) > _MAX_FILE_CHARACTERS:
        problem = f"{path} has more than {_MAX_FILE_CHARACTERS:,} characters"
        raise DataError(DataProblem.UNREADABLE, f"{problem}. Split the export into several directories")
    try:
        return [(Path(name.replace("\\", "/")), boxes) for name, boxes in _entries(text, path.name.lower())]
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        problem = f"it lacks the key {error}" if isinstance(error, KeyError) else str(error)
        message = f"{path} is not in Edge Impulse's format: {problem}. Correct the file, or export it again"
        raise DataError(DataProblem.UNREADABLE, message) from error


def _entries(text: str, file_name: str) -> Iterator[tuple[str, Any]]:
    if text.startswith(_LINES_MARKER):
        content, *lines = map(json.loads, filter(str.strip, text.split("\n")))
        content["files"] = [line["__item"] for line in lines if line["__key"] == "files"]
    else:
        content = json.loads(text)
    if content["version"] != 1:
        raise ValueError(f"expected version 1, found {content['version']!r:.20}")
    if file_name == _BOXES_FILE:
        yield from content["boundingBoxes"].items()
        return
    for entry in content["files"]:
        if entry.get("boundingBoxes") is not None:
            yield entry["path"], entry["boundingBoxes"]


def parse_box(box: Any, picture: tuple[int, int]) -> tuple[str, list[float]]:
    """Return a listed box's class name, and its center and size as fractions of a picture's width and height.

    Raises:
        ValueError: it is not a box of that picture. The message has the remedy.
    """
    values: list[Any] = [box.get(key) for key in _BOX_KEYS] if isinstance(box, dict) else []
    are_numbers = values and all(type(value) in (int, float) and abs(value) < 1e9 for value in values)
    if not (are_numbers and isinstance(box.get("label"), str)):
        raise ValueError(f"expected a label and the numbers {', '.join(_BOX_KEYS)}, found {box!r:.80}. Correct the box")
    x, y, width, height = (float(box[key]) for key in _BOX_KEYS)
    described = f"the box at ({x:g}, {y:g}) of {width:g} x {height:g} pixels"
    if min(width, height) < 1:
        raise ValueError(f"{described} is smaller than a pixel. Give its size in pixels, or remove it")
    fractions = [
        value / side for value, side in zip((x + width / 2, y + height / 2, width, height), picture * 2, strict=True)
    ]
    if not all(0 <= center <= 1 for center in fractions[:2]) or max(fractions[2:]) >= 2:
        raise ValueError(
            f"{described} is not within the picture of {picture[0]} x {picture[1]}. Use the pictures in the size in "
            "which they were labeled"
        )
    return box["label"].strip(), fractions
