"""Recognize the names that exports give their splits, such as ``train``, ``valid`` or ``test2017``. Pure."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from enum import Enum, auto
from pathlib import Path
from typing import Final


class Split(Enum):
    """A part of an export. Only `TRAINING` trains."""

    TRAINING = auto()
    VALIDATION = auto()
    TEST = auto()


_NAME_PATTERN: Final = re.compile(
    r"(?P<prefix>[a-z_]+[_ -])?(?:(?P<TRAINING>train(?:ing)?)|(?P<VALIDATION>val(?:id(?:ation)?)?)|"
    r"(?P<TEST>test(?:ing)?))(?P<suffix>20\d\d|[_ -]?(?:set|data|dataset|images|list))?"
)


def split_named(name: str) -> Split | None:
    """Return the split that a name may mean."""
    match = _NAME_PATTERN.fullmatch(name.lower())
    return next((split for split in Split if match and match[split.name]), None)


def splits_among(names: Iterable[str]) -> dict[str, Split]:
    """Return the splits among the names of a directory's entries.

    A train is also a vehicle, so it takes the names of two splits, with the same prefix and suffix. Beside other names,
    one of them must be for training.
    """
    names = set(names)
    by_affixes: dict[object, dict[str, Split]] = defaultdict(dict)
    for name in names:
        if (match := _NAME_PATTERN.fullmatch(name.lower())) and (split := split_named(name)):
            by_affixes[match["prefix"], match["suffix"]][name] = split
    splits = {
        name: split for group in by_affixes.values() if len(set(group.values())) > 1 for name, split in group.items()
    }
    return splits if len(splits) == len(names) or Split.TRAINING in splits.values() else {}


def split_directories(directories: Iterable[Path]) -> dict[Path, Split]:
    """Return the splits among these relative paths and their parents.

    A directory without siblings is a split too, if it has subdirectories, as in ``train/cat/``.
    """
    children: dict[Path, set[str]] = defaultdict(set)
    for directory in set(directories):
        for path in (directory, *directory.parents)[:-1]:
            children[path.parent].add(path.name)
    found: dict[Path, Split] = {}
    for parent, names in children.items():
        found |= {parent / name: split for name, split in splits_among(names).items()}
        name = min(names)
        if len(names) == 1 and name.isalpha() and parent / name in children and (split := split_named(name)):
            found[parent / name] = split
    return found
