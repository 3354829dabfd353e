"""Recognize the names that exports give their splits, such as ``train``, ``valid`` or ``test2017``. Pure."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Set
from enum import Enum, auto
from pathlib import Path
from typing import Final


class Split(Enum):
    """A part of an export. Only `TRAINING` trains."""

    TRAINING = auto()
    VALIDATION = auto()
    TEST = auto()


_NAME_PATTERN: Final = re.compile(
    r"(?P<prefix>[a-z_]+[_ -])?(?:(?P<TRAINING>train(?:ing)?)|(?P<VALIDATION>val(?:id(?:ation)?)?|eval(?:uation)?)|"
    r"(?P<TEST>test(?:ing)?))(?P<suffix>\d+|[_ -]?(?:set|data|dataset|images|list))?"
)


def split_named(name: str) -> Split | None:
    """Return the split that a name may mean."""
    match = _NAME_PATTERN.fullmatch(name.lower())
    return next((split for split in Split if match and match[split.name]), None)


def is_held_out_name(name: str) -> bool:
    """Return whether a name means a held-out split even on its own. ``lab-test`` and ``test2`` may be anything."""
    match = _NAME_PATTERN.fullmatch(name.lower())
    return match is not None and not (match["TRAINING"] or match["prefix"] or name[-1].isdecimal())


def splits_among(names: Iterable[str]) -> dict[str, Split]:
    """Return the splits among the names of a directory's entries.

    A train is also a vehicle, so it takes the names of two splits. Beside other names, they must have the same prefix
    and suffix, and one of them must be for training.
    """
    names = set(names)
    by_affixes: dict[object, dict[str, Split]] = defaultdict(dict)
    for name in names:
        if (match := _NAME_PATTERN.fullmatch(name.lower())) and (split := split_named(name)):
            by_affixes[match["prefix"], match["suffix"]][name] = split
    named = {name: split for group in by_affixes.values() for name, split in group.items()}
    if len(named) == len(names) and len(set(named.values())) > 1:
        return named
    splits = {
        name: split for group in by_affixes.values() if len(set(group.values())) > 1 for name, split in group.items()
    }
    return splits if Split.TRAINING in splits.values() else {}


def split_directories(directories: Iterable[Path]) -> dict[Path, Split]:
    """Return the splits among these relative paths and their parents.

    A directory without siblings is a split too, if it has subdirectories, as in ``train/cat/``, or if it repeats its
    parent, as in ``test_set/test_set/``.
    """
    children: dict[Path, set[str]] = defaultdict(set)
    for directory in set(directories):
        for path in (directory, *directory.parents)[:-1]:
            children[path.parent].add(path.name)
    found: dict[Path, Split] = {}
    for parent, names in sorted(children.items()):
        found |= {parent / name: split for name, split in splits_among(names).items()}
        name = min(names)
        split = split_named(name) if len(names) == 1 else None
        if split and (found.get(parent) is split or (name.isalpha() and parent / name in children)):
            found[parent / name] = split
    return found


def doubtful_splits(contents: Mapping[str, Set[str]]) -> tuple[str, str] | None:
    """Return a directory that is named for training and a sibling with the same subdirectories, if there are such.

    ``contents`` has the subdirectories of each of some siblings, which `splits_among` does not take for splits.
    """
    training = (name for name in sorted(contents) if split_named(name) is Split.TRAINING and contents[name])
    others = [name for name in sorted(contents) if split_named(name) is not Split.TRAINING]
    return next(((name, other) for name in training for other in others if contents[name] == contents[other]), None)
