"""Recognize the directories that labeling tools export, and find the label file of each picture."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from fleetfed.shared.data import media
from fleetfed.shared.data.box_names import may_have_names
from fleetfed.shared.data.media import Entry
from fleetfed.shared.data.text_table import first_names
from fleetfed.shared.errors import ConfigError

_SPLITS: Final = frozenset({"train", "val", "valid", "validation", "test"})
_HALVES: Final = ("images", "labels")


def is_export(directory: Path) -> bool:
    """Return whether a directory is one set of pictures with label files, and not one for each device or class."""
    if _is_unsplit_export(directory):
        return True
    parts = {path.name.lower() for path in directory.glob("[!.]*/") if _is_unsplit_export(path)}
    return bool(parts) and parts <= _SPLITS


def has_exports(directory: Path) -> bool:
    """Return whether a directory is an export, or contains some."""
    return any(map(is_export, (directory, *directory.glob("[!.]*/"))))


def _is_unsplit_export(directory: Path) -> bool:
    # Unlike the methods of `Path`, these raise nothing if the directory may not be entered.
    if all(os.path.isdir(directory / name) for name in _HALVES) or any(directory.glob("obj_*_data")):
        return True
    has_names = any(os.path.isfile(directory / name) for name in ("classes.txt", "obj.names", "_darknet.labels"))
    # A classifier's directory may have a stray list too.
    pictures = filter(media.is_media, directory.glob("*"))
    return has_names and any(os.path.isfile(each.with_suffix(".txt")) for each in pictures)


def _key(path: Path) -> tuple[str, ...]:
    """Return what a picture and its label file have in common."""
    return *(part for part in path.parts[:-1] if part.lower() not in _HALVES), path.stem


class Layout:
    """The files of a directory, by their role. Raises `OSError` if it cannot be listed.

    Attributes:
        labeled: the pictures that have a label file. The one that was changed or labeled last is the last.
        name_files: the relative paths of the files that may list class names.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._pictures: dict[tuple[str, ...], list[Entry]] = defaultdict(list)
        self._labels: dict[tuple[str, ...], list[Entry]] = defaultdict(list)
        self._others: list[Path] = []
        self.name_files: list[Path] = []
        for entry in media.listing(directory):
            path = entry[0]
            if path.suffix.lower() in media.IMAGES:
                self._pictures[_key(path)].append(entry)
            elif may_have_names(path):
                self.name_files.append(path)
            elif path.suffix.lower() == ".txt":
                self._labels[_key(path)].append(entry)
            else:
                self._others.append(path)
        self.labeled = [entry for key in self._labels for entry in self._pictures.get(key, ())]
        self.labeled.sort(key=lambda picture: max(time for _, _, time in self.record(picture)))

    @property
    def pictures(self) -> list[Entry]:
        """All pictures, oldest first."""
        return sorted((entry for same in self._pictures.values() for entry in same), key=lambda entry: entry[2])

    def record(self, picture: Entry) -> tuple[Entry, ...]:
        """Return a labeled picture and its label files. They identify the example, so an edited label makes it new."""
        return picture, *self._labels[_key(picture[0])]

    def label_file(self, picture: Entry) -> Path:
        """Return the relative path of a picture's label file; raise `ConfigError` if the pairing is ambiguous."""
        key = _key(picture[0])
        paths = [path for path, _, _ in self._pictures[key] + self._labels[key]]
        if len(paths) > 2:
            found = f"expected one picture and one label file of a name, found {', '.join(map(str, paths))}"
            raise ConfigError(f"{self._directory}: {found}. Rename or remove one")
        return paths[-1]

    def notes(self) -> Iterator[str]:
        """Yield what is not used, or not as the export has meant it."""
        if bare := [each[0] for key, same in self._pictures.items() if key not in self._labels for each in same]:
            remedy = "If nothing is in a picture, give it an empty label file"
            yield f"skipped {len(bare)} pictures without a label file, such as {bare[0]}. {remedy}"
        orphans = [same[0][0] for key, same in self._labels.items() if key not in self._pictures]
        for paths, what in ((orphans, "label files without a picture"), (self._others, "files of other formats")):
            if ignored := [path for path in paths if not _is_about_export(path)]:
                yield f"ignored {len(ignored)} {what}, such as {ignored[0]}"
        splits = {part for path, _, _ in self.labeled for part in path.parts[:-1] if part.lower() in _SPLITS}
        if len(splits) > 1:
            yield f"the splits {first_names(sorted(splits))} are read as one set. To keep one for testing, move it out"


def _is_about_export(path: Path) -> bool:
    return path.stem.lower() in _SPLITS or path.name.startswith("README") or path.suffix in (".data", ".cache")
