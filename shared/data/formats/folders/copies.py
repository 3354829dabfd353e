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
        unused: all but one file of each group. If the export says that it has made no copies, the files may be
            unrelated uploads, so all are used. The same holds outside the training split, where it makes none.
    """

    def __init__(self, entries: Iterable[Entry], folder: Folder, class_of: Callable[[Entry], str]) -> None:
        self._folder = folder
        by_name = defaultdict(list)
        for entry in entries:
            if match := _COPY_PATTERN.match(entry[0].name):
                by_name[class_of(entry), match[1]].append(entry)
        groups = {key: group for key, group in by_name.items() if 1 < len(group) <= _MAX_COPIES}
        self.groups: dict[Entry, Hashable] = {entry: key for key, group in groups.items() for entry in group}
        held_out = {entry for group in by_name.values() for entry in group if folder.is_held_out(entry[0])}
        training = [group for group in groups.values() if not held_out.issuperset(group)]
        self._training = {entry for group in training for entry in group}
        # If most of the held-out splits have trained, their rest is too small, so the usual draw replaces them.
        if 2 * len(held_out & self._training) > len(held_out):
            training = list(groups.values())
            self._training |= held_out
        are_copies = training and not _is_unaugmented(folder)
        self.unused = {entry for group in training for entry in sorted(group)[1:]} if are_copies else set()

    def move_to_training(self) -> None:
        """Change the folder's splits so that each group is on one side: it trains if any of its files does."""
        self._folder.declare((path for path, _, _ in self._training), Split.TRAINING)


def _is_unaugmented(folder: Folder) -> bool:
    paths = [folder.directory / path for path, _, _ in folder.others if path.name == _README_NAME]
    for path in (*paths, folder.directory.resolve().parent / _README_NAME):
        with suppress(OSError):
            if path.is_file():
                return _NO_AUGMENTATION_TEXT in read_start(path, folder.encoding, _README_CHARACTERS)
    return False
