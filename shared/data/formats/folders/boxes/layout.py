"""Recognize the directories that labeling tools export, and find the labels of each picture."""

from __future__ import annotations

import os
import unicodedata
from collections import defaultdict
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, Final

from fleetfed.shared.data.config import DEFAULT_ENCODING
from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.formats.folders import media
from fleetfed.shared.data.formats.folders.boxes.class_lists import may_have_names
from fleetfed.shared.data.formats.folders.boxes.edge_impulse import has_box_list, is_box_list, read_box_list
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.data.names import first_names
from fleetfed.shared.errors import ConfigError

_SPLIT_DIRECTORY_NAMES: Final = frozenset({"train", "val", "valid", "validation", "test", "training", "testing"})
_PAIR_DIRECTORY_NAMES: Final = ("images", "labels")


def is_export(directory: Path) -> bool:
    """Return whether a directory is a single export of labeled pictures, not a parent of devices or classes."""
    if _is_unsplit_export(directory):
        return True
    parts = {path.name.lower() for path in listing.peek(directory) if _is_unsplit_export(path)}
    return bool(parts) and parts <= _SPLIT_DIRECTORY_NAMES


def has_exports(directory: Path) -> bool:
    """Return whether a directory is an export, or contains some."""
    return any(map(is_export, (directory, *listing.peek(directory))))


def _is_unsplit_export(directory: Path) -> bool:
    # Unlike the methods of `Path`, the `os.path` functions do not raise if access to the directory is denied.
    if not os.path.isdir(directory):
        return False
    if all(os.path.isdir(directory / name) for name in _PAIR_DIRECTORY_NAMES) or has_box_list(directory):
        return True
    paths = listing.peek(directory)
    if any(fnmatch(path.name, "obj_*_data") for path in paths):
        return True
    has_names = any(os.path.isfile(directory / name) for name in ("classes.txt", "obj.names", "_darknet.labels"))
    # A classifier's directory may have a stray list of names too, so also require a label file.
    pictures = filter(media.is_media, paths)
    return has_names and any(os.path.isfile(picture.with_suffix(".txt")) for picture in pictures)


def _pairing_key(path: Path) -> tuple[str, ...]:
    """Return what a picture and its label file have in common."""
    return *(part for part in path.parts[:-1] if part.lower() not in _PAIR_DIRECTORY_NAMES), path.stem


def _list_key(path: Path) -> Path:
    """Return a picture's path in one spelling. Archives from macOS decompose accented letters."""
    return Path(unicodedata.normalize("NFC", os.path.normpath(path)))


class Layout:
    """The files of a directory, by their role.

    Attributes:
        labeled: the pictures that have a label file or are in a list of boxes, ordered by when they or their label
            files were last changed.
        name_files: the relative paths of the files that may list class names.
        has_lists: whether the directory has one of Edge Impulse's lists of boxes.

    Raises:
        OSError: the directory or a list of boxes cannot be read.
        DataError: a list of boxes is corrupt.
    """

    def __init__(self, directory: Path, encoding: str = DEFAULT_ENCODING) -> None:
        self._directory = directory
        self._pictures: dict[tuple[str, ...], list[Entry]] = defaultdict(list)
        self._labels: dict[tuple[str, ...], list[Entry]] = defaultdict(list)
        self._listed: dict[Path, list[tuple[Path, Any]]] = defaultdict(list)
        self._other_files: list[Path] = []
        self.name_files: list[Path] = []
        for entry in listing.files(directory):
            path = entry[0]
            if path.suffix.lower() in media.IMAGE_SUFFIXES:
                self._pictures[_pairing_key(path)].append(entry)
            elif is_box_list(path):
                for picture, boxes in read_box_list(directory / path, encoding):
                    self._listed[_list_key(path.parent / picture)].append((path, boxes))
            elif may_have_names(path):
                self.name_files.append(path)
            elif path.suffix.lower() == ".txt":
                self._labels[_pairing_key(path)].append(entry)
            else:
                self._other_files.append(path)
        self.labeled = [entry for key in self._labels for entry in self._pictures.get(key, ())]
        self.labeled += [entry for entry in self._without_label_file() if _list_key(entry[0]) in self._listed]
        self.labeled.sort(key=lambda picture: max(time for _, _, time in (picture, *self.label_files(picture))))
        self.has_lists = bool(self._listed)

    def _without_label_file(self) -> list[Entry]:
        return [entry for key, entries in self._pictures.items() if key not in self._labels for entry in entries]

    @property
    def pictures(self) -> list[Entry]:
        """All pictures, oldest first."""
        return sorted((entry for entries in self._pictures.values() for entry in entries), key=lambda entry: entry[2])

    def record(self, picture: Entry) -> tuple[object, ...]:
        """Return a labeled picture and its labels. They identify the example, so relabeling makes it a new one."""
        return picture, *self.label_files(picture), *(boxes for _, boxes in self.listed(picture)[:1])

    def label_files(self, picture: Entry) -> list[Entry]:
        """Return the label files that have a picture's name."""
        return self._labels.get(_pairing_key(picture[0]), [])

    def listed(self, picture: Entry) -> list[tuple[Path, Any]]:
        """Return the relative path of each list of boxes that has a picture, and the boxes that it gives."""
        return self._listed.get(_list_key(picture[0]), [])

    def label_file(self, picture: Entry) -> Path:
        """Return the relative path of a picture's label file; raise `ConfigError` if the pairing is ambiguous."""
        key = _pairing_key(picture[0])
        paths = [path for path, _, _ in self._pictures[key] + self._labels[key]]
        if len(paths) > 2:
            problem = f"expected one picture and one label file of a name, found {', '.join(map(str, paths))}"
            raise ConfigError(f"{self._directory}: {problem}. Rename or remove one")
        return paths[-1]

    def notes(self) -> Iterator[str]:
        """Yield notes on files that are not used, or are used differently than the export intended."""
        if unlabeled := [entry[0] for entry in self._without_label_file() if not self.listed(entry)]:
            remedy = "If nothing is in a picture, give it an empty label file"
            if self.has_lists:
                remedy = "If nothing is in a picture, list it with no boxes"
            yield f"skipped {len(unlabeled)} pictures without a label file, such as {unlabeled[0]}. {remedy}"
        orphans = [entries[0][0] for key, entries in self._labels.items() if key not in self._pictures]
        absent = sorted(self._listed.keys() - {_list_key(entry[0]) for entry in self.pictures})
        for paths, description in (
            (orphans, "label files without a picture"),
            (absent, "listed pictures that are missing"),
            (self._other_files, "files of other formats"),
        ):
            if ignored := [path for path in paths if not _is_export_metadata(path)]:
                yield f"ignored {len(ignored)} {description}, such as {ignored[0]}"
        splits = {
            part for path, _, _ in self.labeled for part in path.parts[:-1] if part.lower() in _SPLIT_DIRECTORY_NAMES
        }
        if len(splits) > 1:
            yield f"the splits {first_names(sorted(splits))} are read as one set. To keep one for testing, move it out"


def _is_export_metadata(path: Path) -> bool:
    return (
        path.stem.lower() in _SPLIT_DIRECTORY_NAMES
        or path.name.startswith("README")
        or path.suffix in (".data", ".cache")
    )
