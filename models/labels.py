"""Read class names from a user's label file, or read and extend those packed in a .tflite. All are untrusted."""

from __future__ import annotations

import ast
import io
import json
import re
import warnings
import zipfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from fleetfed.shared.data.formats.folders.numbered_names import NUMBERED_LINE_PATTERN, names_by_number
from fleetfed.shared.errors import ConfigError

_MAX_LABEL_FILE_BYTES: Final = 1 << 20
_MAX_CLASS_NAMES: Final = 65_536
_MAX_PACKED_FILES: Final = 32
_MAX_NAME_CHARACTERS: Final = 100
_SPACE_PATTERN: Final = re.compile("[\t\u00a0\u1680\u2000-\u200a\u202f\u205f\u3000]")
"""Tabs, and the spaces of Unicode that Python does not count as printable."""
_BOUNDED_COMPRESSION_METHODS: Final = (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)
"""`zipfile` decompresses other methods without a size limit, which would allow a ZIP bomb."""
_ULTRALYTICS_METADATA_FILES: Final = ("metadata.json", "temp_meta.txt", "meta.txt")
"""Older Ultralytics exports use temp_meta.txt, and YOLOv5 uses meta.txt. Both hold a Python literal instead of JSON."""
_MAX_PYTHON_LITERAL_BYTES: Final = 1 << 16
"""Python's parser needs far more memory than the size of its input."""


def resolve_class_names(class_names: Sequence[str], label_file: str | Path | None) -> tuple[str, ...]:
    """Return the class names from a list or a label file. Raise `ConfigError` if both are given, or for a bad file."""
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
            return parse_labels(file.read(_MAX_LABEL_FILE_BYTES + 1))
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}. Pass the model's label file") from error
    except ValueError as error:
        raise ConfigError(f"{path} is not a label file: {error}. Write one class name per line, in UTF-8") from error


def parse_labels(content: bytes) -> tuple[str, ...]:
    """Parse a file with one class name per line. The lines may be numbered, as in ``0 cat`` or ``0: cat``.

    Raises:
        ValueError: the file is too large, is not text, or has an empty line before its last name.
    """
    if len(content) > _MAX_LABEL_FILE_BYTES:
        raise ValueError(f"it has more than {_MAX_LABEL_FILE_BYTES:,} bytes")
    lines = [_SPACE_PATTERN.sub(" ", line).strip() for line in content.decode("utf-8-sig").rstrip().split("\n")]
    if len(lines) > _MAX_CLASS_NAMES:
        raise ValueError(f"it has more than {_MAX_CLASS_NAMES:,} lines")
    for number, line in enumerate(lines, start=1):
        # Skipping a line would shift every class after it.
        if not line or not line.isprintable():
            raise ValueError(f"line {number} is empty or has a control character")
    return tuple(name[:_MAX_NAME_CHARACTERS] for name in _without_numbers(lines))


def _without_numbers(lines: list[str]) -> list[str]:
    """If the lines are numbered from 0 or 1, return the names in that order. Otherwise return the lines unchanged."""
    numbered = names_by_number(lines)
    if not numbered:
        return lines
    return [numbered.get(number, "???") for number in range(min(numbered), max(numbered) + 1)]


def packed_labels(model: bytes, classes: int, declared: str = "") -> tuple[str, ...]:
    """Return the class names in the ZIP archive at the end of a .tflite, or () if it has no label file.

    Args:
        model: the file.
        classes: the number of classes.
        declared: the name of the label file, if the model's metadata gives one.

    Raises:
        ValueError: the archive or its label file is corrupt, no list has ``classes`` names, or several different lists
            do.
    """
    files = _unpack(model, lambda name: name == declared if declared else _may_have_names(name))
    if declared and not files:
        raise ValueError(f"the model has no packed file {declared[:100]!r}")
    lists = set()
    for name, content in files.items():
        if _is_ultralytics(name, content):
            lists.add(_ultralytics_names(content))
        elif name == declared or _is_label_file(name):
            lists.add(parse_labels(content))
    lists.discard(())
    fitting = [names for names in lists if len(names) == classes]
    if lists and not fitting:
        raise ValueError(f"it has {max(map(len, lists)):,} names for {classes:,} classes")
    if len(fitting) > 1:
        raise ValueError("there are several, with different names")
    return fitting[0] if fitting else ()


def pack_more_labels(model: bytes, source: bytes, classes: int, added: Sequence[str], declared: str = "") -> bytes:
    """Copy the packed files of ``source`` into ``model``. Append ``added`` to each list that has ``classes`` names.

    ``declared`` is as in `packed_labels`.

    Raises:
        ValueError: the archive is corrupt or too large.
    """
    files = _unpack(source, lambda _: True)
    if not files:
        return model
    result = io.BytesIO(model)
    # TFLite's Task Library reads only uncompressed files. A `ZipInfo` has a fixed date, so builds are repeatable.
    with zipfile.ZipFile(result, "a") as archive:
        for name, content in files.items():
            if _is_ultralytics(name, content):
                grown = _extend_ultralytics(content, classes, added)
            elif name == declared or _is_label_file(name):
                grown = _extend_lines(content, classes, added)
            else:
                grown = content
            archive.writestr(zipfile.ZipInfo(name), grown)
    return result.getvalue()


def _may_have_names(name: str) -> bool:
    return name in _ULTRALYTICS_METADATA_FILES or _is_label_file(name)


def _is_ultralytics(name: str, content: bytes) -> bool:
    """Other tools may pack plain text as meta.txt."""
    return name in _ULTRALYTICS_METADATA_FILES and (name != "meta.txt" or _is_literal(content))


def _is_label_file(name: str) -> bool:
    return re.search("(?i)label|class", name) is not None


def _extend_lines(content: bytes, classes: int, added: Sequence[str]) -> bytes:
    """Append names to a label file in the form of its other lines. Return any other file unchanged."""
    try:
        names = parse_labels(content)
    except ValueError:
        return content
    if len(names) != classes:
        return content
    text = content.decode().rstrip()
    last = NUMBERED_LINE_PATTERN.fullmatch(text.rpartition("\n")[2].strip())
    if last and last[0] not in names:
        separator = last[0][last.end(1) :].removesuffix(last[2].lstrip())
        first_number = max(int(last[1]) + 1, classes)
        added = [f"{number}{separator}{name}" for number, name in enumerate(added, first_number)]
    newline = "\r\n" if "\r\n" in text else "\n"
    return newline.join([text, *added]).encode() + content[len(text.encode()) :]


def _extend_ultralytics(content: bytes, classes: int, added: Sequence[str]) -> bytes:
    try:
        names = _ultralytics_names(content)
    except ValueError:
        return content
    if len(names) != classes:
        return content
    metadata = _parse_ultralytics(content) | {"names": dict(enumerate((*names, *added)))}
    return (repr(metadata) if _is_literal(content) else json.dumps(metadata)).encode()


def _unpack(model: bytes, is_wanted: Callable[[str], bool]) -> dict[str, bytes]:
    """Return the wanted packed files by name. Raise `ValueError` if they are corrupt, too many or too large."""
    contents: dict[str, bytes] = {}
    try:
        if not zipfile.is_zipfile(io.BytesIO(model)):
            return {}
        with zipfile.ZipFile(io.BytesIO(model)) as archive:
            for name in filter(is_wanted, dict.fromkeys(archive.namelist())):
                if archive.getinfo(name).compress_type not in _BOUNDED_COMPRESSION_METHODS:
                    raise NotImplementedError("only the compression method Deflate is supported")
                with archive.open(name) as file:
                    contents[name] = file.read(_MAX_LABEL_FILE_BYTES + 1)
                if len(contents) > _MAX_PACKED_FILES or len(contents[name]) > _MAX_LABEL_FILE_BYTES:
                    raise OverflowError(
                        f"more than {_MAX_PACKED_FILES} files, or more than {_MAX_LABEL_FILE_BYTES:,} bytes in one"
                    )
    # zipfile raises errors of about ten types for a corrupt archive.
    except Exception as error:
        raise ValueError(f"it cannot be unpacked: {str(error)[:100]!r}") from error
    return contents


def _ultralytics_names(content: bytes) -> tuple[str, ...]:
    """Return the names in ``{"names": {"0": "cat"}}``, or () for data of another form."""
    metadata = _parse_ultralytics(content)
    try:
        names = {str(number): name for number, name in metadata["names"].items()}
        lines = "\n".join(names[str(number)] for number in range(len(names)))
    except (AttributeError, KeyError, TypeError):
        return ()
    return parse_labels(lines.encode())


def _is_literal(content: bytes) -> bool:
    return content.startswith(b"{'")


def _parse_ultralytics(content: bytes) -> Any:
    """Parse JSON or a Python literal. Raise `ValueError` if it is malformed or too large."""
    if _is_literal(content) and len(content) > _MAX_PYTHON_LITERAL_BYTES:
        raise ValueError(f"it has more than {_MAX_PYTHON_LITERAL_BYTES:,} bytes")
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.literal_eval(content.decode()) if _is_literal(content) else json.loads(content)
    # The parser raises MemoryError for deep nesting.
    except (ValueError, SyntaxError, TypeError, OverflowError, RecursionError, MemoryError) as error:
        raise ValueError("it is neither JSON nor a Python literal") from error
