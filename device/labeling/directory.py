"""Label files by moving them from ``.inbox`` into the directory of their class."""

from __future__ import annotations

import itertools
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from fleetfed.device.labeling import views
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import listing, registry
from fleetfed.shared.data.formats.folders.classes import ClassDirectories
from fleetfed.shared.data.formats.folders.folder import Folder, is_media
from fleetfed.shared.data.formats.folders.reader import FolderFormat
from fleetfed.shared.data.splitting.split_names import Split, split_named
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system.files import DISK

INBOX_NAME: Final = ".inbox"


class ChangedError(ConfigError):
    """Raised if an input is not as the page last saw it."""


def inbox_files(directory: Path) -> list[Path]:
    """Return the pictures and recordings that wait in a directory's inbox, by name."""
    return [path for path in listing.peek(directory / INBOX_NAME) if is_media(path) and not path.is_symlink()]


def free_path(directory: Path, name: str) -> Path:
    """Return a path for a new file that replaces no other, in a directory that is created if it is missing."""
    if not directory.exists():
        directory.mkdir()
        # The device and the application need the same access as to its parent, whatever the umask.
        shutil.copymode(directory.parent, directory)
    stem, suffix = os.path.splitext(name)
    names = itertools.chain([name], (f"{stem}-{number}{suffix}" for number in itertools.count(2)))
    return next(directory / each for each in names if not os.path.lexists(directory / each))


class Directory:
    """A directory with a subdirectory for each class. An input's place is its path.

    Raises:
        ConfigError: The directory has labels in another format.
    """

    def __init__(self, path: Path, card: ModelCard) -> None:
        self._path = path
        self._card = card
        self._training = path
        self._directories: dict[int, Path] = {}
        if registry.find(path, DataConfig(), Targets(card)) != FolderFormat(ClassDirectories):
            raise ConfigError(f"{path} is a labeling tool's export. Label it in that tool, or use another directory")

    def inputs(self) -> Iterator[tuple[Path, int | None]]:
        """Yield each input's place and class: first the unlabeled ones, then the others, newest first."""
        yield from ((path, None) for path in inbox_files(self._path))
        targets, folder = Targets(self._card), Folder(self._path, DataConfig().encoding)
        labeling = ClassDirectories(folder, DataConfig(), targets)
        splits = [path for path, split in folder.splits.items() if split is Split.TRAINING and len(path.parts) == 1]
        self._training = self._path / min(splits, default="")
        for entry in reversed(labeling.labeled):
            # Moving a held-out file would put it into training.
            if not folder.is_held_out(entry[0]):
                with suppress(ValueError):
                    number = int(targets.number(labeling.class_name(entry)))
                    if (path := self._path / entry[0]).parent != self._training:
                        self._directories.setdefault(number, path.parent)
                    yield path, number

    def view(self, place: Path) -> list[views.View]:
        """Return what the page shows of an input."""
        return [views.of_file(place)]

    def add(self, path: Path) -> Path:
        """Check a new file in the inbox, and return its place."""
        views.preview_of_file(path)
        return path

    def label(self, place: Path, number: int | None) -> Path:
        """Give an input a class, or with None take it back. Return its new place."""
        directory = self._path / INBOX_NAME if number is None else self._directory_of(number)
        if directory == place.parent:
            return place
        if not place.exists():
            raise ChangedError(f"{place.name} was deleted meanwhile")
        moved = place.rename(free_path(directory, place.name))
        # A new label counts as a new example, and must not be the first to make room.
        with suppress(PermissionError):
            os.utime(moved)
        DISK.sync(directory)
        return moved

    def _directory_of(self, number: int) -> Path:
        name = self._card.class_names[number] if self._card.class_names else ""
        is_plain = name[:1].isalnum() and name.isprintable() and "/" not in name and len(name.encode()) < 200
        with suppress(ValueError):
            if is_plain and not split_named(name) and Targets(self._card).number(name) == number:
                return self._directories.get(number, self._training / name)
        return self._directories.get(number, self._training / str(number))
