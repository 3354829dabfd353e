"""Read Pascal VOC's XML files, which each list the boxes of one picture."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final
from xml.etree.ElementTree import Element, ParseError, fromstring

from fleetfed.shared.data.config import DEFAULT_ENCODING
from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.formats.folders.boxes.pixel_boxes import PixelBoxes
from fleetfed.shared.data.formats.folders.descriptions import format_error
from fleetfed.shared.data.formats.folders.folder import LABEL_DIRECTORIES, is_picture, subdirectories
from fleetfed.shared.data.names import find_name
from fleetfed.shared.data.text.lines import read_start
from fleetfed.shared.data.text.numbers import to_float
from fleetfed.shared.errors import ConfigError

SUFFIX: Final = ".xml"
_MAX_FILE_CHARACTERS: Final = 1 << 20
_PEEKED_FILES: Final = 5
_PLURAL_ENDINGS: Final = ("", "s", "es")


def read_boxes(directory: Path, source: Path, encoding: str) -> PixelBoxes:
    """Return the boxes in a file. Raise `ConfigError` or `OSError` if it is unusable."""
    path = directory / source
    try:
        text = read_start(path, encoding, _MAX_FILE_CHARACTERS + 1).lstrip()
        if len(text) > _MAX_FILE_CHARACTERS:
            raise ValueError(f"it has more than {_MAX_FILE_CHARACTERS:,} characters")
        if "<!DOCTYPE" in text:
            raise ValueError("it has a DOCTYPE, whose entities are not expanded")
        root = fromstring(text)  # noqa: S314 - only a DOCTYPE can declare entities
        if root.tag != "annotation":
            raise ValueError(f"expected <annotation>, found <{root.tag[:40]}>")
        size = _number(root, "size/width", "0"), _number(root, "size/height", "0")
        return PixelBoxes(source, list(map(_box, root.findall("object"))), size)
    except (ValueError, ParseError) as error:
        raise format_error(path, "Pascal VOC's", error) from error


def _number(element: Element, path: str, default: str = "") -> float:
    if not (text := (element.findtext(path) or "").strip() or default):
        raise ValueError(f"an object has no {path}")
    return to_float(text)


def _box(element: Element) -> dict[str, object]:
    left, top, right, bottom = (_number(element, f"bndbox/{edge}") for edge in ("xmin", "ymin", "xmax", "ymax"))
    return {"label": element.findtext("name"), "x": left, "y": top, "width": right - left, "height": bottom - top}


def has_boxes(directory: Path, *, is_sparse: bool = False) -> bool:
    """Return whether a directory has such files, beside its pictures or in a subdirectory such as ``Annotations``.

    A class's directory may have them too. It is recognized by objects that are named like the directory. Unless
    ``is_sparse`` is set, it is also recognized by having them for at most half of its pictures.
    """
    paths = listing.peek(directory)
    pictures = list(filter(is_picture, paths))
    beside = sorted({path.with_suffix(SUFFIX) for path in pictures}.intersection(paths))
    files: Iterable[Path] = beside if is_sparse or 2 * len(beside) > len(pictures) else ()
    for subdirectory in subdirectories(directory):
        if subdirectory.name.lower() in LABEL_DIRECTORIES:
            nested = (file for path in subdirectories(subdirectory) for file in listing.peek(path))
            files = itertools.chain(files, listing.peek(subdirectory), nested)
    candidates = (path for path in files if path.suffix.lower() == SUFFIX and os.path.isfile(path))
    for path in itertools.islice(candidates, _PEEKED_FILES):
        with suppress(ConfigError, OSError):
            names = read_boxes(directory, path.relative_to(directory), DEFAULT_ENCODING).names()
            spellings = [name + ending for name in names for ending in _PLURAL_ENDINGS]
            return path.parent != directory or not find_name(directory.name, spellings)
    return False
