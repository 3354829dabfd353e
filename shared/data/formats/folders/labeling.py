"""What a format of directories provides: which files are labeled, and how. `reader` does the rest."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.folders import folder as folders
from fleetfed.shared.data.formats.folders.folder import Folder
from fleetfed.shared.data.formats.folders.pictures import Pictures
from fleetfed.shared.data.formats.folders.sound import Sound
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.model.arrays import Array

Decoder = Pictures | Sound


class Label(NamedTuple):
    """A file's target, and the area of the decoded picture that the target does not describe, if there is one."""

    target: Array
    unlabeled_area: Array | None = None


class Labeling(ABC):
    """The labels of one directory.

    Attributes:
        media: the files that may be a model's input, oldest first.
        labeled: those that have a label, ordered by when they or their labels were last changed.

    Raises:
        ConfigError, OSError: a file that describes the whole directory is unusable.
    """

    def __init__(self, folder: Folder, config: DataConfig, targets: Targets) -> None:
        self.folder = folder
        self.targets = targets
        self.media = self.labeled = folder.media

    @staticmethod
    @abstractmethod
    def is_described(directory: Path) -> bool:
        """Return whether a directory's own entries show this format. It must be quick, and raise nothing."""

    @classmethod
    def matches(cls, directory: Path, config: DataConfig, targets: Targets) -> bool:
        """Return whether a directory is read in this format."""
        return folders.has_exports(directory, cls.is_described)

    @abstractmethod
    def read(self, entry: Entry, decoder: Decoder) -> Label:
        """Return a file's label. Raise `ConfigError` or `OSError` if it is unusable."""

    def check(self) -> None:  # noqa: B027 - optional
        """Raise `ConfigError` if no label can be read for the model."""

    def has_labels(self) -> bool:
        """Return whether the labels are read if there is no model."""
        return True

    def record(self, entry: Entry) -> object:
        """Return what identifies an example. Devices store its fingerprint."""
        return entry

    def class_name(self, entry: Entry) -> str:
        """Return the name of a file's only class, or an empty string."""
        return ""

    def notes(self) -> Iterator[str]:
        """Yield remarks for the user, after all labels were read."""
        yield from ()


def note_files(action: str, paths: Sequence[Path | str]) -> Iterator[str]:
    """Yield a note such as "ignored 3 files, such as a.txt", unless there are none. ``{}`` stands for their number."""
    if paths:
        yield f"{action.format(len(paths))}, such as {paths[0]}"
