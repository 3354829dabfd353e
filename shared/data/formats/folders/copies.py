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
from fleetfed.shared.data.splitting.split_names import Split
from fleetfed.shared.data.text.lines import read_start

_COPY_PATTERN: Final = re.compile(r"(.+?)\.rf\.[0-9A-Za-z]{16,}\b")
_README_NAME: Final = "README.roboflow.txt"
_NO_AUGMENTATION_TEXT: Final = "No image augmentation techniques were applied"
_VERSIONS_PATTERN: Final = re.compile(r"create (\d{1,4}) versions of each source image")
_README_CHARACTERS: Final = 1 << 14
_MAX_COPIES: Final = 50
"""More files with one name are unrelated uploads, such as ``image.jpg``."""


def is_copy(name: str) -> bool:
    """Return whether a file is named like a copy."""
    return _COPY_PATTERN.match(name) is not None


class Copies:
    """The files of a folder that share their name with others of their class.

    Attributes:
        groups: the group of each such file.
        unused: all but one file of each group of copies. Files are different pictures, and are all used, if they
            outnumber the versions that the export says it has made, or if none is in the training split.
        notes: remarks for the user.
    """

    def __init__(self, entries: Iterable[Entry], folder: Folder, class_of: Callable[[Entry], str]) -> None:
        self._folder = folder
        self.notes: list[str] = []
        by_name = defaultdict(list)
        for entry in entries:
            if match := _COPY_PATTERN.match(entry[0].name):
                by_name[class_of(entry), match[1]].append(entry)
        groups = {key: group for key, group in by_name.items() if 1 < len(group) <= _MAX_COPIES}
        versions = _count_versions(folder) if groups else _MAX_COPIES
        copies = [group for group in groups.values() if len(group) <= versions]
        held_out = {entry for group in by_name.values() for entry in group if folder.is_held_out(entry[0])}
        training = [group for group in copies if not held_out.issuperset(group)]
        self._training = {entry for group in training for entry in group}
        # If most of the held-out splits have trained, their rest is too small, so the usual draw replaces them.
        if 2 * len(trained := held_out & self._training) > len(held_out):
            training = copies
            self._training |= held_out
            self.notes.append(
                f"the export's splits are not used, because {len(trained)} of its {len(held_out)} held-out pictures "
                f"have a copy in the training split, such as {min(trained)[0]}"
            )
        held_out -= self._training
        self.groups: dict[Entry, Hashable] = {
            entry: (*key, "held out") if entry in held_out else key for key, group in groups.items() for entry in group
        }
        self.unused = {entry for group in training for entry in sorted(group)[1:]}
        if self.unused:
            self.notes.append(
                f"left out {len(self.unused)} augmented copies of other pictures, such as {min(self.unused)[0]}"
            )
        if versions > 1 and (mixed := [entry for group in groups.values() if len(group) > versions for entry in group]):
            self.notes.append(
                f"kept all {len(mixed)} files whose name occurs more often than the export's {versions} versions of a "
                f"picture, such as {min(mixed)[0]}. Different pictures share that name, so their copies are not known"
            )

    def move_to_training(self) -> None:
        """Change the folder's splits so that the copies of a picture are on one side: they train if any does."""
        self._folder.declare((path for path, _, _ in self._training), Split.TRAINING)


def _count_versions(folder: Folder) -> int:
    """Return the most files that one picture may have become, according to the export's README."""
    paths = [folder.directory / path for path, _, _ in folder.others if path.name == _README_NAME]
    for path in (*paths, folder.directory.resolve().parent / _README_NAME):
        with suppress(OSError):
            if path.is_file():
                text = read_start(path, folder.encoding, _README_CHARACTERS)
                if match := _VERSIONS_PATTERN.search(text):
                    return int(match[1])
                return 1 if _NO_AUGMENTATION_TEXT in text else _MAX_COPIES
    return _MAX_COPIES
