"""Labels that give each file one class: by its directory, by its name, or by Edge Impulse's list."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

import numpy as np

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.formats.folders import edge_impulse
from fleetfed.shared.data.formats.folders.boxes.labels import Boxes
from fleetfed.shared.data.formats.folders.copies import is_copy
from fleetfed.shared.data.formats.folders.folder import (
    PICTURE_DIRECTORIES,
    TABLE_SUFFIXES,
    Folder,
    has_exports,
    has_media,
    is_media,
    is_metadata,
    subdirectories,
)
from fleetfed.shared.data.formats.folders.labeling import Decoder, Label, Labeling, note_files
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.data.intake import MAX_UNUSABLE_EXAMPLE_FRACTION
from fleetfed.shared.data.names import first_names
from fleetfed.shared.data.splitting.split_names import Split, doubtful_splits, split_named, splits_among
from fleetfed.shared.errors import ConfigError, DataError, DataProblem


class _Named(Labeling):
    """Labels that are a `class_name`."""

    def read(self, entry: Entry, decoder: Decoder) -> Label:
        if not (name := self.class_name(entry)):
            path = self.folder.directory / entry[0]
            raise ConfigError(f"{path} has no class. Move it into a subdirectory named after its class")
        return Label(np.array(name, self._dtype))

    @cached_property
    def _dtype(self) -> str:
        return f"U{max(len(self.class_name(entry)) for entry in self.labeled)}"


class ClassDirectories(_Named):
    """``CLASS/1.jpg``, also within splits, as ``CLASS.class/1.jpg`` from OpenMV, or as ``CLASS.1.jpg``."""

    def __init__(self, folder: Folder, config: DataConfig, targets: Targets) -> None:
        super().__init__(folder, config, targets)
        self._outside: list[Path] = []
        if Split.TRAINING in (split for path, split in folder.splits.items() if len(path.parts) == 1):
            self._outside = [path for path, _, _ in folder.media if folder.split_directory(path) is None]
            self.media = self.labeled = [entry for entry in folder.media if folder.split_directory(entry[0])]
        self._has_splits_in_classes = len(set(map(self._name_above, folder.splits))) > 1
        loose = [path for path, _, _ in self.media if not self._directory_name(path)]
        self._prefixes = _class_prefixes(loose) if 2 * len(loose) > len(self.media) else {}
        self._unsorted = self._find_unsorted()
        if self._unsorted:
            self.labeled = [entry for entry in self.media if entry[0] not in self._unsorted]

    def _find_unsorted(self) -> set[Path]:
        """Return the files of the held-out splits without any class, as a competition's ``test/`` is."""
        files: dict[Path, set[Path]] = defaultdict(set)
        with_classes = set()
        for entry in self.media:
            if split := self.folder.split_directory(entry[0]):
                files[split].add(entry[0])
                # A directory around all splits tells no classes apart.
                if self._has_splits_in_classes or self.class_name(entry) not in ("", self._name_above(split)):
                    with_classes.add(split)
        unsorted = [split for split in files.keys() - with_classes if self.folder.splits[split] is not Split.TRAINING]
        return {path for split in unsorted for path in files[split]} if with_classes else set()

    @staticmethod
    def is_described(directory: Path) -> bool:
        """Return whether a directory has splits. Without them, its subdirectories may also be devices."""
        paths = {path.name: path for path in subdirectories(directory)}
        if len(paths) == 1 and min(paths).isalpha() and split_named(min(paths)) is Split.TRAINING:
            return any(subdirectories(path) and has_media(path) for path in paths.values())
        return bool(_splits_in(directory))

    @classmethod
    def matches(cls, directory: Path, config: DataConfig, targets: Targets) -> bool:
        """Return True: any other directory is read in this format."""
        return True

    def check(self) -> None:
        """Reject directories that are not classes: splits, and those that hold pictures and their labels."""
        directory, names = self.folder.directory, set(map(self.class_name, self.labeled))
        is_unsorted = all(
            not name or (name.lower() in PICTURE_DIRECTORIES and not self._is_class(name)) for name in names
        )
        if self.targets.card and is_unsorted and has_exports(directory, Boxes.is_described):
            problem = f"{directory} labels its pictures with boxes, but the model is not an object detector"
            remedy = "Use a detector, or sort the pictures into a subdirectory for each class"
            raise DataError(DataProblem.UNFIT, f"{problem}. {remedy}")
        if self.targets.card and (names == {""} or (names == {"images"} and not self._is_class("images"))):
            tables = [path for path, _, _ in self.folder.others if path.suffix.lower() in TABLE_SUFFIXES]
            if tables:
                problem = f"{directory} has no subdirectories for classes"
                remedy = f"Create them. If {tables[0]} has the classes, name their column in data.label"
                raise DataError(DataProblem.UNFIT, f"{problem}. {remedy}")
        if names == {"images"} and not any(map(self.targets.knows, ("images", "labels"))):
            problem = f"{directory} has its pictures in images/, and no labels that this model takes"
            raise DataError(DataProblem.UNFIT, f"{problem}. See the formats in docs/how-to/data.md")
        if any(self._is_class(name) for name in names if split_named(name)):
            return
        if names and all(map(split_named, names)):
            problem = f"{directory}: all its classes are named like splits: {first_names(sorted(names))}"
            remedy = "Arrange the files as train/CLASS/ and val/CLASS/, or name the classes with --class-name"
            raise DataError(DataProblem.UNFIT, f"{problem}. {remedy}")
        if not self.folder.splits:
            check_no_split(directory, "classes, name them with --class-name")

    def _is_class(self, name: str) -> bool:
        return self.targets.card is not None and self.targets.knows(name)

    def has_labels(self) -> bool:
        """Return whether most files have a class."""
        unnamed_count = sum(not self.class_name(entry) for entry in self.labeled)
        return unnamed_count <= MAX_UNUSABLE_EXAMPLE_FRACTION * len(self.labeled)

    def class_name(self, entry: Entry) -> str:
        """Return the name of the directory next to the file's split or of its first one, or else its prefix."""
        return self._directory_name(entry[0]).removesuffix(".class") or self._prefixes.get(entry[0], "")

    def _directory_name(self, path: Path) -> str:
        split = self.folder.split_directory(path)
        below = "".join(path.parts[len(split.parts) if split else 0 : -1][:1])
        above = self._name_above(split) if split else ""
        if not (above and below):
            return above or below
        names = (above, below) if self._has_splits_in_classes else (below, above)
        return next(filter(self._is_class, names), names[0])

    def _name_above(self, split: Path) -> str:
        return next(path.name for path in split.parents if path not in self.folder.splits)

    def notes(self) -> Iterator[str]:
        """Yield notes on the files that are not used."""
        yield from note_files("ignored {} files that are in no split", self._outside)
        yield from note_files("ignored {} files of a held-out split that has no classes", sorted(self._unsorted))
        others = [path for path, _, _ in reversed(self.folder.others) if not is_metadata(path)]
        yield from note_files("ignored {} files that are not images or audio", others)


def check_no_split(directory: Path, alternative: str) -> None:
    """Reject ``train/`` beside a directory that looks like a split, but lacks the name of one.

    ``alternative`` says what else they may be, and what to do then.
    """
    paths = subdirectories(directory)
    if any(split_named(path.name) for path in paths):
        contents = {path.name: {each.name for each in subdirectories(path)} for path in paths}
        if pair := doubtful_splits(contents):
            problem = f"{directory}: {pair[0]!r} and {pair[1]!r} have the same subdirectories, so they may be splits"
            remedy = f"Name splits train, val and test. If they are {alternative}"
            raise DataError(DataProblem.UNFIT, f"{problem}. {remedy}")


def has_splits_without_classes(directory: Path) -> bool:
    """Return whether a directory's splits hold their files unsorted, as those of ``cat/train/1.jpg`` do."""
    paths = [path for split in _splits_in(directory) for path in listing.peek(split)]
    files = list(filter(is_media, paths))
    is_sorted = any(has_media(path) for path in paths if not is_media(path)) or any(_class_prefixes(files).values())
    return bool(files) and not is_sorted


def _splits_in(directory: Path) -> list[Path]:
    paths = subdirectories(directory)
    if not any(split_named(path.name) for path in paths):
        return []
    # An empty split is still a sign that the others are splits.
    names = splits_among(path.name for path in paths) or splits_among(path.name for path in paths if has_media(path))
    return [directory / name for name in names if has_media(directory / name)]


def _class_prefixes(paths: list[Path]) -> dict[Path, str]:
    """Return each file's prefix, if these are classes. A prefix that few files share is part of their names."""
    prefixes = {path: _prefix(path.name) for path in paths}
    return prefixes if 2 * len(set(prefixes.values())) <= len(paths) else {}


def _prefix(name: str) -> str:
    """Return the class in a name such as ``bolt.0001.jpg``. A number may be anything, so it is none."""
    prefix, *rest = name.split(".")
    return prefix if len(rest) > 1 and not (prefix[:1].isdecimal() or is_copy(name)) else ""


class ImpulseClasses(_Named):
    """The classes in Edge Impulse's ``info.labels``."""

    is_described = staticmethod(edge_impulse.has_info)

    def __init__(self, folder: Folder, config: DataConfig, targets: Targets) -> None:
        super().__init__(folder, config, targets)
        self._samples = edge_impulse.read_samples(folder)
        self._names: dict[Path, set[str]] = defaultdict(set)
        for sample in self._samples:
            if sample.path and sample.label:
                self._names[sample.path].add(sample.label)
        self.labeled = [entry for entry in folder.media if entry[0] in self._names]

    def check(self) -> None:
        """Reject an export in which no file has a class."""
        if self.media and not self.labeled:
            problem = f"{self.folder.directory}: its info.labels gives no picture or recording a single class"
            raise DataError(DataProblem.MISSING, f"{problem}. Label the samples, and export them again")

    def has_labels(self) -> bool:
        """Return whether any file has a class."""
        return bool(self.labeled)

    def class_name(self, entry: Entry) -> str:
        """Return the listed class."""
        return min(self._names.get(entry[0], ()), default="")

    def read(self, entry: Entry, decoder: Decoder) -> Label:
        """Return the listed class. An export has a list at its top and one in each split, and these must agree."""
        if len(self._names[entry[0]]) > 1:
            problem = f"{self.folder.directory / entry[0]} has different classes in two info.labels"
            raise ConfigError(f"{problem}. Remove the file that is outdated")
        return super().read(entry, decoder)

    def notes(self) -> Iterator[str]:
        """Yield notes on the files and entries that are not used."""
        unlabeled = [path for path, _, _ in self.media if path not in self._names]
        yield from note_files("skipped {} files without a class in info.labels", unlabeled)
        missing = sorted({sample.name for sample in self._samples if not sample.path})
        yield from note_files("ignored {} listed files that are missing", missing)
