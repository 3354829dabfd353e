"""Recognize the augmented copies of a picture, which Roboflow names ``NAME_jpg.rf.HASH.jpg``.

Copies teach little more than one of them, but they would multiply its steps and its share of a score.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from typing import Final

from fleetfed.shared.data.formats.folders.folder import Folder
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.data.intake import most_frequent
from fleetfed.shared.data.splitting.split_names import Split
from fleetfed.shared.data.text.lines import read_start

_COPY_PATTERN: Final = re.compile(r"(.+?)\.rf\.[0-9A-Za-z]{16,}\b")
_VERSIONS_PATTERN: Final = re.compile(r"create ([1-9]\d?) versions of each source image")
_README_NAME: Final = "README.roboflow.txt"
_README_CHARACTERS: Final = 1 << 14
_MAX_COPIES: Final = 50
"""More files with one name are unrelated uploads, such as ``image.jpg``."""


def is_copy(name: str) -> bool:
    """Return whether a file is named like a copy."""
    return _COPY_PATTERN.match(name) is not None


def choose_copies(
    entries: Iterable[Entry], folder: Folder, class_of: Callable[[Entry], str]
) -> tuple[dict[Entry, Hashable], set[Entry]]:
    """Return the group of each file that shares its name with others, and those of them that are not used.

    One file stays for each picture. Unrelated uploads may share a name, so a group with more files than the export made
    of one picture keeps several. They stay on one side: a group with a file in the training split trains.
    """
    by_name = defaultdict(list)
    for entry in entries:
        if match := _COPY_PATTERN.match(entry[0].name):
            by_name[class_of(entry), match[1]].append(entry)
    training = {
        key: group
        for key, group in by_name.items()
        if len(group) <= _MAX_COPIES and any(folder.split_of(path) in (None, Split.TRAINING) for path, _, _ in group)
    }
    versions = (_stated_versions(folder) or most_frequent(map(len, training.values()), 1)) if by_name else 1
    groups: dict[Entry, Hashable] = {}
    unused: set[Entry] = set()
    for key, group in by_name.items():
        if 1 < len(group) <= _MAX_COPIES:
            groups |= dict.fromkeys(group, key)
            unused.update(sorted(group)[max(round(len(group) / versions), 1) :])
            if key in training:
                folder.declare((path for path, _, _ in group), Split.TRAINING)
    return groups, unused


def _stated_versions(folder: Folder) -> int:
    """Return how many files the export made of each picture; 0 if it does not say."""
    paths = [folder.directory / path for path, _, _ in folder.others if path.name == _README_NAME]
    for path in (*paths, folder.directory.resolve().parent / _README_NAME):
        with suppress(OSError):
            if path.is_file():
                match = _VERSIONS_PATTERN.search(read_start(path, folder.encoding, _README_CHARACTERS))
                return int(match[1]) if match else 1
    return 0
