"""Read the class names that labeling tools export with their label files."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from fleetfed.shared.data.config import DEFAULT_ENCODING
from fleetfed.shared.data.formats.folders.boxes.data_yaml import MAX_DESCRIPTION_CHARS, YAML_SUFFIXES, parse_yaml
from fleetfed.shared.data.formats.folders.numbered_names import names_by_number
from fleetfed.shared.data.names import name_key
from fleetfed.shared.data.text.lines import UNDECODABLE, explain_undecodable, read_start
from fleetfed.shared.errors import ConfigError


class Names(NamedTuple):
    """The name of each class number in the label files, and the file that lists them."""

    file: Path
    by_number: dict[int, str]


def may_have_names(path: Path) -> bool:
    """Return whether a file is named like a list of classes."""
    return path.name.lower() in ("classes.txt", "labels.txt", "notes.json") or path.suffix.lower() in (
        ".names",
        ".labels",
        *YAML_SUFFIXES,
    )


def files_above(directory: Path) -> list[Path]:
    """Return the class lists in a directory's parent. All splits of an export, or all simulated devices, share them."""
    paths = [directory.resolve().parent / name for name in ("classes.txt", "data.yaml", "obj.names")]
    return [path for path in paths if path.is_file()]


def read_names(paths: Iterable[Path], encoding: str = DEFAULT_ENCODING) -> Names | None:
    """Return the names in these files; None if they have none.

    Raises:
        ConfigError: a file is not understood, or two disagree.
        OSError: a file cannot be read.
    """
    name_lists = [Names(path, names) for path in paths if (names := _read(path, encoding))]
    for listed in name_lists:
        for name in listed.by_number.values():
            if UNDECODABLE in name:
                raise ConfigError(f"{listed.file}: {explain_undecodable(name)}")
    for first, second in itertools.pairwise(name_lists):
        if _keys(first) != _keys(second):
            raise ConfigError(
                f"{first.file} and {second.file} list different classes. Remove the file that is outdated"
            )
    return name_lists[0] if name_lists else None


def _keys(names: Names) -> dict[int, str]:
    return {number: name_key(name) for number, name in names.by_number.items()}


def _read(path: Path, encoding: str) -> dict[int, str]:
    text = read_start(path, encoding, MAX_DESCRIPTION_CHARS + 1)
    try:
        if len(text) > MAX_DESCRIPTION_CHARS:
            raise ValueError(f"the file has more than {MAX_DESCRIPTION_CHARS:,} characters")
        if path.suffix.lower() == ".json":
            return {
                int(category["id"]): category["name"].strip() for category in json.loads(text).get("categories", ())
            }
        if path.suffix.lower() in YAML_SUFFIXES:
            return parse_yaml(text).names
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        remedy = "Replace the file by a classes.txt with one name on each line"
        raise ConfigError(f"{path}: the class names cannot be read: {error}. {remedy}") from error
    lines = {number: line.strip() for number, line in enumerate(text.splitlines()) if line.strip()}
    numbered = names_by_number(list(lines.values()))
    # Label files count from 0. If a list counts from 1, it is not known which of its lines a box's number means.
    return numbered if 0 in numbered else lines
