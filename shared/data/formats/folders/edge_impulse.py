"""Read the JSON files in which Edge Impulse lists its samples: ``info.labels`` and ``bounding_boxes.labels``."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from fleetfed.shared.data.formats.folders.descriptions import format_error, read_description
from fleetfed.shared.data.formats.folders.folder import Folder
from fleetfed.shared.data.splitting.split_names import split_named
from fleetfed.shared.data.text.lines import read_start

_BOXES_FILE: Final = "bounding_boxes.labels"
_INFO_FILE: Final = "info.labels"
_PEEKED_CHARACTERS: Final = 1 << 20
_BOX_PATTERN: Final = re.compile(r'"boundingBoxes"\s*:\s*\[\s*\{')
_LINES_MARKER: Final = '{"__ndjson":true,'
"""A large ``info.labels`` begins with this, and has one JSON object on each line."""


class Sample(NamedTuple):
    """One entry of a list.

    Attributes:
        source: the list's path in the folder.
        name: the file's name as it is listed.
        path: the file's path in the folder; None if it is missing.
        label: its only class, or an empty string.
        boxes: its boxes as they are listed, or None.
    """

    source: Path
    name: str
    path: Path | None
    label: str
    boxes: Any


def is_list(path: Path) -> bool:
    """Return whether a file has the name of such a list."""
    return path.name.lower() in (_BOXES_FILE, _INFO_FILE)


def has_info(directory: Path) -> bool:
    """Return whether a directory has an ``info.labels``."""
    return os.path.isfile(directory / _INFO_FILE)


def has_boxes(directory: Path) -> bool:
    """Return whether a directory has a list with boxes. A classifier's export also has an ``info.labels``."""
    if os.path.isfile(directory / _BOXES_FILE):
        return True
    try:
        text = read_start(directory / _INFO_FILE, "utf-8", _PEEKED_CHARACTERS) if has_info(directory) else ""
    except OSError:
        return False
    return bool(_BOX_PATTERN.search(text))


def read_samples(folder: Folder) -> list[Sample]:
    """Return the samples of all lists, and declare their splits to the folder.

    Raises:
        DataError: a list is corrupt.
        OSError: a list cannot be read.
    """
    return [sample for path, _, _ in sorted(folder.others) if is_list(path) for sample in _read(folder, path)]


def _read(folder: Folder, source: Path) -> Iterator[Sample]:
    path = folder.directory / source
    text = read_description(path, folder.encoding)
    try:
        for entry in _entries(text, path.name.lower()):
            file = folder.at(entry["path"], source.parent)
            if file and (split := split_named(entry.get("category") or "")):
                folder.declare([file], split)
            label = entry.get("label") or {}
            name = label["label"].strip() if label.get("type") == "label" else ""
            yield Sample(source, entry["path"], file, name, entry.get("boundingBoxes"))
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise format_error(path, "Edge Impulse's", error) from error


def _entries(text: str, file_name: str) -> list[Any]:
    if text.startswith(_LINES_MARKER):
        content, *lines = map(json.loads, filter(str.strip, text.split("\n")))
        content["files"] = [line["__item"] for line in lines if line["__key"] == "files"]
    else:
        content = json.loads(text)
    if content["version"] != 1:
        raise ValueError(f"expected version 1, found {content['version']!r:.20}")
    if file_name == _BOXES_FILE:
        return [{"path": path, "boundingBoxes": boxes} for path, boxes in content["boundingBoxes"].items()]
    return list(content["files"])
