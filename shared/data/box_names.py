"""Read the class names that labeling tools export with their label files."""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from fleetfed.shared.data.files import text_of
from fleetfed.shared.errors import ConfigError

_MAX_CHARACTERS: Final = 1 << 18
_LONGEST_ITEM: Final = 300
_YAML: Final = (".yaml", ".yml")
_QUOTED: Final = r"""'(?:[^']|'')*'|"(?:[^"\\]|\\.)*\""""
_COMMENT: Final = re.compile(rf"(?<!\w)({_QUOTED})|(?:^|\s)#.*")
_ITEM: Final = re.compile(rf"""\s*(?:- +|['"]?(\d+)['"]? *: *)?({_QUOTED}|[^\s'"\[{{&*!|>][^:]*?)\s*""")
_FLOW_ITEM: Final = re.compile(rf"(?:(?<!\w)(?:{_QUOTED})|[^,])+")


class Names(NamedTuple):
    """The name of each class number in the label files, and the file that lists them."""

    file: Path
    by_number: dict[int, str]


def may_have_names(path: Path) -> bool:
    """Return whether a file is named like a list of classes."""
    return path.name in ("classes.txt", "labels.txt", "notes.json") or path.suffix in (".names", ".labels", *_YAML)


def files_above(directory: Path) -> list[Path]:
    """Return the lists next to a directory, which all splits of an export or all simulated devices share."""
    paths = [directory.resolve().parent / name for name in ("classes.txt", "data.yaml", "obj.names")]
    return [path for path in paths if path.is_file()]


def read_names(paths: Iterable[Path]) -> Names | None:
    """Return the names in these files; None if they have none.

    Raises:
        ConfigError: a file is not understood, or two disagree.
        OSError: a file cannot be read.
    """
    found = [Names(path, names) for path in paths if (names := _read(path))]
    for one, other in itertools.pairwise(found):
        if one.by_number != other.by_number:
            raise ConfigError(f"{one.file} and {other.file} list different classes. Remove the file that is outdated")
    return found[0] if found else None


def _read(path: Path) -> dict[int, str]:
    with text_of(path) as file:
        text = file.read(_MAX_CHARACTERS + 1)
    try:
        if len(text) > _MAX_CHARACTERS:
            raise ValueError(f"the file has more than {_MAX_CHARACTERS:,} characters")
        if path.suffix == ".json":
            return {int(each["id"]): each["name"].strip() for each in json.loads(text).get("categories", ())}
        if path.suffix in _YAML:
            return _parse_yaml(text)
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        remedy = "Replace the file by a classes.txt with one name on each line"
        raise ConfigError(f"{path}: the class names cannot be read: {error}. {remedy}") from error
    return {number: line.strip() for number, line in enumerate(text.splitlines()) if line.strip()}


def _parse_yaml(text: str) -> dict[int, str]:
    """Return the list or mapping under ``names``. Devices have no YAML library, so other syntax raises `ValueError`."""
    text = "\n".join(_COMMENT.sub(r"\1", line) for line in text.splitlines())
    found = re.search(r"""^['"]?names['"]? *:(.*(?:\n(?:[- \t\]}].*|$))*)""", text, re.MULTILINE)
    if found is None:
        return {}
    value = found[1].strip()
    if value[:1] + value[-1:] in ("[]", "{}"):
        items = _FLOW_ITEM.findall(" ".join(value[1:-1].split()))
    elif found[1].partition("\n")[0].strip():
        raise ValueError(f"expected a list under `names`, found {value[:40]!r}")
    else:
        items = value.splitlines()
    names = {}
    for position, item in enumerate(filter(str.strip, items)):
        parts = _ITEM.fullmatch(item) if len(item) <= _LONGEST_ITEM else None
        if parts is None:
            raise ValueError(f"expected a name, found {item.strip()[:40]!r}")
        names[int(parts[1] or position)] = _unquote(parts[2])
    return names


def _unquote(name: str) -> str:
    if name.startswith('"'):
        return str(json.loads(name.replace(r"\x", r"\u00")))
    return name[1:-1].replace("''", "'") if name.startswith("'") else name
