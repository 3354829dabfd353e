"""Labels that give each file one class: by its directory, by its name, or by Edge Impulse's list."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

import numpy as np

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.folders import edge_impulse
from fleetfed.shared.data.formats.folders.copies import is_copy
from fleetfed.shared.data.formats.folders.folder import Folder, has_media, is_metadata, subdirectories
from fleetfed.shared.data.formats.folders.labeling import Decoder, Label, Labeling, note_files
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.data.intake import MAX_UNUSABLE_EXAMPLE_FRACTION
from fleetfed.shared.data.splitting.split_names import Split, split_named, splits_among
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
        loose = [path for path, _, _ in self.media if not self._directory_name(path)]
        prefixes = {path: _prefix(path.name) for path in loose}
        # A prefix that few files share is part of their names.
        are_classes = 2 * len(set(prefixes.values())) <= len(loose) and 2 * len(loose) > len(self.media)
        self._prefixes = prefixes if are_classes else {}

    @staticmethod
    def is_described(directory: Path) -> bool:
        """Return whether a directory has splits. Without them, its subdirectories may also be devices."""
        paths = {path.name: path for path in subdirectories(directory)}
        names = list(splits_among(paths))
        if len(paths) == 1 and min(paths).isalpha() and split_named(min(paths)) is Split.TRAINING:
            names = [name for name, path in paths.items() if subdirectories(path)]
        return any(has_media(paths[name]) for name in names)

    @classmethod
    def matches(cls, directory: Path, config: DataConfig, targets: Targets) -> bool:
        """Return True: any other directory is read in this format."""
        return True

    def check(self) -> None:
        """Reject directories that hold pictures and their labels, and so are not classes."""
        if not any(map(self.targets.knows, ("images", "labels"))) and set(map(self.class_name, self.media)) == {
            "images"
        }:
            problem = f"{self.folder.directory} has its pictures in images/, and no labels that this model takes"
            raise DataError(DataProblem.UNFIT, f"{problem}. See the formats in docs/how-to/data.md")

    def has_labels(self) -> bool:
        """Return whether most files have a class."""
        return sum(not self.class_name(entry) for entry in self.media) <= MAX_UNUSABLE_EXAMPLE_FRACTION * len(
            self.media
        )

    def class_name(self, entry: Entry) -> str:
        """Return the name of the first directory that is not a split, or else the file's prefix."""
        return self._directory_name(entry[0]).removesuffix(".class") or self._prefixes.get(entry[0], "")

    def _directory_name(self, path: Path) -> str:
        split = self.folder.split_directory(path)
        depth = len(split.parts) if split else 0
        names = path.parts[depth:-1] or path.parts[: max(depth - 1, 0)][-1:]
        return names[0] if names else ""

    def notes(self) -> Iterator[str]:
        """Yield notes on the files that are not used."""
        yield from note_files("ignored {} files that are in no split", self._outside)
        others = [path for path, _, _ in reversed(self.folder.others) if not is_metadata(path)]
        yield from note_files("ignored {} files that are not images or audio", others)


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
