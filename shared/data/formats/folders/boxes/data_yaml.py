"""Find and read the YAML file that describes a YOLO data set. PyYAML is optional, so it is imported late."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any, Final, NamedTuple

from fleetfed.shared.data.formats.folders.folder import Folder
from fleetfed.shared.data.splitting.split_names import Split, split_named
from fleetfed.shared.data.text.lines import read_start
from fleetfed.shared.system import extras

YAML_SUFFIXES: Final = (".yaml", ".yml")
MAX_DESCRIPTION_CHARS: Final = 1 << 18
_MAX_NESTING_LEVELS: Final = 32
_MAX_FILES_BESIDE: Final = 100


class DataYaml(NamedTuple):
    """What a YAML file says about a data set.

    Attributes:
        names: the name of each class number.
        root: the directory to which the splits are relative, on the machine that the file was written for.
        splits: each split's directories and lists of pictures.
        has_keypoints: whether keypoints follow each box.
        has_count: whether it has ``nc``, the number of classes. Without that and splits, it is only a list of names.
    """

    names: dict[int, str]
    root: str = ""
    splits: tuple[tuple[Split, str], ...] = ()
    has_keypoints: bool = False
    has_count: bool = False


def parse_yaml(text: str) -> DataYaml:
    """Return a description. Every name is text, even ``no`` or ``12:30``. Raise `ValueError` for an invalid one."""
    # An export can have other YAML files, such as a training's settings. They need not be valid.
    if "names" not in text:
        return DataYaml({})
    extras.require("images", "yaml", purpose="a list of classes in YAML")
    import yaml

    try:
        level = 0
        for event in yaml.parse(text, yaml.BaseLoader):
            level += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
            if level > _MAX_NESTING_LEVELS:
                raise ValueError(f"it is nested more than {_MAX_NESTING_LEVELS} levels deep")
        # Unlike loaded values, nodes keep a key that occurs twice.
        roots = [root for root in yaml.compose_all(text, yaml.BaseLoader) if isinstance(root, yaml.MappingNode)]
    except yaml.YAMLError as error:
        raise ValueError(" ".join(str(error).replace('in "<unicode string>", ', "at ").split())) from error
    entries = [(key.value, value) for root in roots for key, value in root.value if isinstance(key.value, str)]
    nodes = dict(entries)
    return DataYaml(
        _names([node for key, node in entries if key == "names"]),
        next(_texts(nodes["path"]), "") if "path" in nodes else "",
        tuple((split, path) for key, node in nodes.items() if (split := split_named(key)) for path in _texts(node)),
        "kpt_shape" in nodes,
        "nc" in nodes,
    )


def _texts(node: Any) -> Iterator[str]:
    """Yield a scalar, or the scalars of a list."""
    items = node.value if node.id == "sequence" else [node]
    return (item.value for item in items if item.id == "scalar" and item.value)


def _names(nodes: list[Any]) -> dict[int, str]:
    names = {}
    for node in nodes:
        if node.id == "scalar" and node.value:
            raise ValueError(f"expected a list under `names`, found {node.value[:40]!r}")
        for position, item in enumerate(node.value):
            key, name = item if node.id == "mapping" else (None, item)
            line = name.start_mark.line + 1
            if name.id != "scalar":
                raise ValueError(f"line {line} has a list or a mapping instead of a name. Put the name in quotes")
            number = position if key is None else int(key.value)
            if number in names:
                raise ValueError(f"line {line} names the class {number} again")
            names[number] = name.value.strip()
    return {number: name for number, name in names.items() if name}


def files_beside(directory: Path) -> list[Path]:
    """Return the YAML files that may describe a directory from outside, as ``cones.yaml`` does ``datasets/cones``."""
    directory = directory.resolve()
    paths = [parent / f"{directory.name}{suffix}" for parent in directory.parents[:2] for suffix in YAML_SUFFIXES]
    with suppress(OSError):
        names = sorted(name for name in os.listdir(directory.parent) if name.lower().endswith(YAML_SUFFIXES))
        paths += (directory.parent / name for name in names[:_MAX_FILES_BESIDE])
    return list(filter(os.path.isfile, dict.fromkeys(paths)))


def find_descriptions(folder: Folder) -> dict[Path, DataYaml]:
    """Return the YAML files that describe a folder, by their path. Those inside it hide those beside it.

    As in Ultralytics, a file that is named after the directory hides the others. Invalid files are left out.
    """
    directory = folder.directory.resolve()
    name = directory.name
    inside = [folder.directory / path for path, _, _ in sorted(folder.others) if path.suffix.lower() in YAML_SUFFIXES]
    found = _read_valid(inside, folder.encoding)
    if not found:
        beside = _read_valid(files_beside(folder.directory), folder.encoding)
        found = {path: each for path, each in beside.items() if path.stem == name or _points_into(directory, each)}
    return {path: each for path, each in found.items() if path.stem == name} or found


def _read_valid(paths: list[Path], encoding: str) -> dict[Path, DataYaml]:
    found = {}
    for path in paths:
        with suppress(ValueError, TypeError, OSError):
            found[path] = parse_yaml(read_start(path, encoding, MAX_DESCRIPTION_CHARS))
    return {path: description for path, description in found.items() if description.names}


def _parts(text: str) -> list[str]:
    return [part for part in PurePosixPath(text.replace("\\", "/")).parts if part not in ("/", "..")]


def _points_into(directory: Path, description: DataYaml) -> bool:
    """Return whether a description's root is a directory, or a split's path leads through it to something there."""
    paths = [_parts(f"{description.root}/{text}") for _, text in description.splits]
    ends = (parts[index + 1 :] for parts in paths for index, part in enumerate(parts) if part == directory.name)
    is_root = _parts(description.root)[-1:] == [directory.name]
    return is_root or any(os.path.exists(directory.joinpath(*end)) for end in ends)


class Coverage(NamedTuple):
    """The pictures of each split of a description, and those in its directory that its splits leave out."""

    splits: list[list[Path]]
    outside: set[Path]


def declare_splits(folder: Folder, file: Path, description: DataYaml) -> Coverage:
    """Tell the folder each picture's split, and return which pictures the description covers.

    The paths are usually from another machine, so the longest end of each that exists here counts. A data set's
    description without any paths covers its whole directory, and a mere list of names covers nothing.
    """
    base = file.parent.relative_to(folder.directory) if file.is_relative_to(folder.directory) else Path()
    pictures = [path for path, _, _ in folder.media if path.is_relative_to(base)]
    groups = []
    found = set()
    for split, text in dict.fromkeys(description.splits):
        parts = _parts(f"{description.root}/{text}")
        ends = (base.joinpath(*parts[start:]) for start in range(len(parts)))
        if path := next((end for end in ends if os.path.exists(folder.directory / end)), None):
            is_list = os.path.isfile(folder.directory / path)
            groups.append(folder.listed_in(path) if is_list else [each for each in pictures if path in each.parents])
            folder.declare(groups[-1], split)
            if groups[-1]:
                found.add(split)
    if Split.TRAINING in found:
        # A split whose path is wrong may still be recognized by its directory's name.
        lost = {split for split, _ in description.splits} - found
        return Coverage(groups, {path for path in pictures if folder.split_of(path) not in lost}.difference(*groups))
    if description.splits or not description.has_count:
        return Coverage(groups, set())
    by_split: dict[Split | None, list[Path]] = {}
    for picture in pictures:
        by_split.setdefault(folder.split_of(picture), []).append(picture)
    return Coverage(list(by_split.values()), set())
