"""Read class names from a label file: the user's, or one that is packed into a .tflite. Both are untrusted."""

from __future__ import annotations

import io
import json
import re
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError

_MAX_BYTES: Final = 1 << 20
_MAX_NAMES: Final = 65_536
_MAX_PACKED: Final = 32
_LONGEST_NAME: Final = 100
_WITH_GAPS: Final = 1.2
"""The most classes per line of a numbered file. Sparser numbers are more likely parts of the names."""
_NUMBERED: Final = re.compile(r"([0-9]{1,6})(?:\s*[:,]|\s)(.+)")
_BOUNDED_METHODS: Final = (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)
"""`zipfile` unpacks the other methods without a limit."""
_ULTRALYTICS: Final = "metadata.json"


def given_names(class_names: Sequence[str], label_file: str | Path | None) -> tuple[str, ...]:
    """Return the class names that the user gives in either way. Raise `ConfigError` for both, or for a bad file."""
    if label_file is None:
        return tuple(class_names)
    if class_names:
        raise ConfigError("both class names and a label file are given. Omit one of them")
    return read_label_file(Path(label_file))


def read_label_file(path: Path) -> tuple[str, ...]:
    """Return the class names in a text file; see `parse_labels`.

    Raises:
        ConfigError: the file cannot be read, or is not a label file.
    """
    try:
        with path.open("rb") as file:
            return parse_labels(file.read(_MAX_BYTES + 1))
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}. Pass the model's label file") from error
    except ValueError as error:
        raise ConfigError(f"{path} is not a label file: {error}. Write one class name per line, in UTF-8") from error


def parse_labels(content: bytes) -> tuple[str, ...]:
    """Return the class names of a file with one per line. The lines may be numbered, as in ``0 cat`` or ``0: cat``.

    Raises:
        ValueError: the file is too large, is not text, or has an empty line before its last name.
    """
    if len(content) > _MAX_BYTES:
        raise ValueError(f"it has more than {_MAX_BYTES:,} bytes")
    lines = [line.replace("\t", " ").strip() for line in content.decode("utf-8-sig").rstrip().split("\n")]
    if len(lines) > _MAX_NAMES:
        raise ValueError(f"it has more than {_MAX_NAMES:,} lines")
    for number, line in enumerate(lines, start=1):
        # Skipping a line would shift every class after it.
        if not line or not line.isprintable():
            raise ValueError(f"line {number} is empty or has a control character")
    return tuple(name[:_LONGEST_NAME] for name in _without_numbers(lines))


def _without_numbers(lines: list[str]) -> list[str]:
    """Return the names in the order of their numbers, if the lines count from 0 or from 1. Else return the lines."""
    numbered = {int(match[1]): match[2].strip() for match in map(_NUMBERED.fullmatch, lines) if match}
    is_counted = sorted(numbered) == list(range(len(lines))) or list(numbered) == list(range(1, len(lines) + 1))
    # COCO's lists omit the numbers of ten unused classes.
    has_gaps = len(numbered) == len(lines) and 0 in numbered and max(numbered) < _WITH_GAPS * len(lines)
    # In "1 euro" and "2 euro", the number is the name.
    if not (is_counted or has_gaps) or len(set(numbered.values())) <= len(lines) / 2:
        return lines
    return [numbered.get(number, "???") for number in range(min(numbered), max(numbered) + 1)]


def packed_labels(model: bytes, classes: int, declared: str = "") -> tuple[str, ...]:
    """Return the class names in the ZIP archive at the end of a .tflite; nothing if it has no label file.

    Args:
        model: the file.
        classes: the number of classes.
        declared: the name of the label file, if the model's metadata gives one.

    Raises:
        ValueError: the archive or its label file is corrupt, or not exactly one list has a name for each class.
    """
    lists = set()
    for name, content in _unpack(model, declared).items():
        lists.add(_ultralytics_names(content) if name == _ULTRALYTICS else parse_labels(content))
    lists.discard(())
    fitting = [each for each in lists if len(each) == classes]
    if lists and not fitting:
        raise ValueError(f"it has {max(map(len, lists)):,} names for {classes:,} classes")
    if len(fitting) > 1:
        raise ValueError("there are several, with different names")
    return fitting[0] if fitting else ()


def _unpack(model: bytes, declared: str) -> dict[str, bytes]:
    """Return the beginning of each packed file that may hold labels, by name."""
    contents = {}
    try:
        if not (declared or zipfile.is_zipfile(io.BytesIO(model))):
            return {}
        with zipfile.ZipFile(io.BytesIO(model)) as archive:
            likely = [name for name in archive.namelist() if name == _ULTRALYTICS or re.search("(?i)label|class", name)]
            for name in [declared] if declared else likely[:_MAX_PACKED]:
                if archive.getinfo(name).compress_type not in _BOUNDED_METHODS:
                    raise NotImplementedError("only the compression method Deflate is supported")
                with archive.open(name) as file:
                    contents[name] = file.read(_MAX_BYTES + 1)
    # zipfile raises errors of about ten types for a corrupt archive.
    except Exception as error:
        raise ValueError(f"it cannot be unpacked: {str(error)[:100]!r}") from error
    return contents


def _ultralytics_names(content: bytes) -> tuple[str, ...]:
    """Return the names in ``{"names": {"0": "cat"}}``; nothing for JSON of another form."""
    try:
        names = json.loads(content)["names"]
        lines = "\n".join(names[str(number)] for number in range(len(names)))
    except (KeyError, TypeError, RecursionError):
        return ()
    return parse_labels(lines.encode())
