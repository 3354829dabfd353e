"""Read the class names that labeling tools export with their label files."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from fleetfed.shared.data.config import DEFAULT_ENCODING
from fleetfed.shared.data.formats.folders.numbered_names import names_by_number
from fleetfed.shared.data.names import name_key
from fleetfed.shared.data.text.lines import UNDECODABLE, explain_undecodable, read_start
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import extras

_MAX_CLASS_NAMES_FILE_CHARS: Final = 1 << 18
_MAX_YAML_NESTING_LEVELS: Final = 32
_YAML_SUFFIXES: Final = (".yaml", ".yml")


class Names(NamedTuple):
    """The name of each class number in the label files, and the file that lists them."""

    file: Path
    by_number: dict[int, str]


def may_have_names(path: Path) -> bool:
    """Return whether a file is named like a list of classes."""
    return path.name.lower() in ("classes.txt", "labels.txt", "notes.json") or path.suffix.lower() in (
        ".names",
        ".labels",
        *_YAML_SUFFIXES,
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
    text = read_start(path, encoding, _MAX_CLASS_NAMES_FILE_CHARS + 1)
    try:
        if len(text) > _MAX_CLASS_NAMES_FILE_CHARS:
            raise ValueError(f"the file has more than {_MAX_CLASS_NAMES_FILE_CHARS:,} characters")
        if path.suffix.lower() == ".json":
            return {
                int(category["id"]): category["name"].strip() for category in json.loads(text).get("categories", ())
            }
        if path.suffix.lower() in _YAML_SUFFIXES:
            return _parse_yaml(text)
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        remedy = "Replace the file by a classes.txt with one name on each line"
        raise ConfigError(f"{path}: the class names cannot be read: {error}. {remedy}") from error
    lines = {number: line.strip() for number, line in enumerate(text.splitlines()) if line.strip()}
    numbered = names_by_number(list(lines.values()))
    # Label files count from 0. If a list counts from 1, it is not known which of its lines a box's number means.
    return numbered if 0 in numbered else lines


def _parse_yaml(text: str) -> dict[int, str]:
    """Return the list or mapping under ``names``. Every name is text, even ``no`` or ``12:30``."""
    # An export can have other YAML files, such as a training's settings. They need not be valid.
    if "names" not in text:
        return {}
    extras.require("images", "yaml", purpose="a list of classes in YAML")
    import yaml

    try:
        level = 0
        for event in yaml.parse(text, yaml.BaseLoader):
            level += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
            if level > _MAX_YAML_NESTING_LEVELS:
                raise ValueError(f"it is nested more than {_MAX_YAML_NESTING_LEVELS} levels deep")
        # Unlike loaded values, nodes keep a key that occurs twice.
        roots = [root for root in yaml.compose_all(text, yaml.BaseLoader) if isinstance(root, yaml.MappingNode)]
    except yaml.YAMLError as error:
        raise ValueError(" ".join(str(error).replace('in "<unicode string>", ', "at ").split())) from error
    names = {}
    for node in (value for root in roots for key, value in root.value if key.value == "names"):
        if isinstance(node, yaml.ScalarNode) and node.value:
            raise ValueError(f"expected a list under `names`, found {node.value[:40]!r}")
        for position, item in enumerate(node.value):
            key, name = item if isinstance(node, yaml.MappingNode) else (None, item)
            line = name.start_mark.line + 1
            if not isinstance(name, yaml.ScalarNode):
                raise ValueError(f"line {line} has a list or a mapping instead of a name. Put the name in quotes")
            number = position if key is None else int(key.value)
            if number in names:
                raise ValueError(f"line {line} names the class {number} again")
            names[number] = name.value.strip()
    return {number: name for number, name in names.items() if name}
