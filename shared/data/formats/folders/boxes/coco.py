"""Read COCO's JSON files, which each list the boxes of many pictures."""

from __future__ import annotations

import json
import os
import re
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from fleetfed.shared.data.config import DEFAULT_ENCODING
from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.formats.folders.boxes.pixel_boxes import PixelBoxes
from fleetfed.shared.data.formats.folders.descriptions import format_error, read_description
from fleetfed.shared.data.formats.folders.folder import LABEL_DIRECTORIES, Folder, has_media, subdirectories
from fleetfed.shared.data.splitting.split_names import split_named
from fleetfed.shared.data.text.lines import read_start

_PEEKED_CHARACTERS: Final = 1 << 18
_MAX_PEEKED_FILES: Final = 8
_LIST_PATTERN: Final = re.compile(r'"(images|annotations)"\s*:\s*\[')
_ENTRY_PATTERN: Final = re.compile(r'"(file_name|category_id)"\s*:')


class Annotations(NamedTuple):
    """The content of one file: its class names, the boxes of each picture, and the pictures that are missing."""

    names: list[str]
    boxes: dict[Path, PixelBoxes]
    missing: list[str]


def is_coco(path: Path) -> bool:
    """Return whether a file begins like COCO's annotations. Its lists of captions and keypoints are not used."""
    if path.suffix.lower() == ".json" and not path.name.startswith(("captions_", "person_keypoints_")):
        with suppress(OSError):
            text = read_start(path, DEFAULT_ENCODING, _PEEKED_CHARACTERS) if os.path.isfile(path) else ""
            return bool(_LIST_PATTERN.search(text) and _ENTRY_PATTERN.search(text))
    return False


def has_boxes(directory: Path) -> bool:
    """Return whether a directory with pictures has such a file, also in a subdirectory such as ``annotations``."""
    places = [directory, *(path for path in subdirectories(directory) if path.name.lower() in LABEL_DIRECTORIES)]
    files = [path for place in places for path in listing.peek(place) if path.suffix.lower() == ".json"]
    return any(map(is_coco, files[:_MAX_PEEKED_FILES])) and has_media(directory)


def read_annotations(folder: Folder, source: Path) -> Annotations:
    """Read a file. One that is named after a split, as ``instances_val.json`` is, declares that to the folder.

    Raises:
        DataError: the file is corrupt.
        OSError: it cannot be read.
    """
    text = read_description(folder.directory / source, folder.encoding)
    try:
        return _parse(json.loads(text), folder, source)
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise format_error(folder.directory / source, "COCO's", error) from error


def _id(value: object) -> str:
    """Return an id in one spelling. Converters write 1, 1.0 and "1" in the same file."""
    return str(value).removesuffix(".0")


def _parse(content: Any, folder: Folder, source: Path) -> Annotations:
    names = {_id(category["id"]): category["name"].strip() for category in content.get("categories", ())}
    by_image = defaultdict(list)
    for annotation in content.get("annotations", ()):
        # As in Ultralytics, a box around a crowd is no object.
        if not annotation.get("iscrowd"):
            box = dict(zip(("x", "y", "width", "height"), annotation.get("bbox") or (), strict=False))
            by_image[_id(annotation["image_id"])].append({"label": names.get(_id(annotation["category_id"]))} | box)
    split = split_named(source.stem) or split_named(source.parent.name)
    bases = [path for path, other in folder.splits.items() if other is split and source.parent not in folder.splits]
    annotations = Annotations(list(names.values()), {}, [])
    # A test split may list its pictures without any annotations.
    for image in content["images"] if "annotations" in content else ():
        paths = (folder.locate(image["file_name"], base) for base in bases or [source.parent])
        if path := next(filter(None, paths), None):
            size = float(image.get("width") or 0), float(image.get("height") or 0)
            annotations.boxes[path] = PixelBoxes(source, by_image[_id(image["id"])], size)
        else:
            annotations.missing.append(image["file_name"])
    if split:
        folder.declare(annotations.boxes, split)
    return annotations
