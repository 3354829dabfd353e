"""Find the labels of each picture among the files that labeling tools export."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from fleetfed.shared.data.formats.folders import edge_impulse
from fleetfed.shared.data.formats.folders.boxes import coco, data_yaml, voc, yolo
from fleetfed.shared.data.formats.folders.boxes.class_lists import may_have_names
from fleetfed.shared.data.formats.folders.boxes.pixel_boxes import PixelBoxes
from fleetfed.shared.data.formats.folders.folder import LABEL_DIRECTORIES, Folder, is_metadata, is_picture, pairing_key
from fleetfed.shared.data.formats.folders.labeling import note_files
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.errors import ConfigError

_YOLO_DIRECTORY: Final = "labels"
_EXPORT_DURATION_NS: Final = 3600 * 10**9
"""A picture that is this much newer than the export's YAML file was added later, as by a camera."""


def _label_directories(path: Path) -> frozenset[str]:
    return LABEL_DIRECTORIES.intersection(map(str.lower, path.parts[:-1]))


class BoxExport:
    """The files of a directory with boxes, by their role.

    Attributes:
        pictures: all pictures, oldest first, other than masks and those that a YAML file's splits leave out.
        labeled: those that have labels or are backgrounds, ordered by when they or their label files last changed.
        descriptions: the YAML files that describe the export, by their full path.
        name_files: the files in the directory that may list class names.
        listed: the boxes that each list gives a picture.
        categories: the class names that COCO's files declare.

    Raises:
        OSError: a list of boxes cannot be read.
        DataError: a list of boxes is corrupt.
    """

    def __init__(self, folder: Folder) -> None:
        self._folder = folder
        self.pictures = [entry for entry in folder.media if is_picture(entry[0]) and entry[0] not in folder.label_media]
        self._pictures: dict[tuple[str, ...], list[Entry]] = defaultdict(list)
        for entry in self.pictures:
            self._pictures[pairing_key(entry[0])].append(entry)
        self._label_files: dict[tuple[str, tuple[str, ...]], list[Entry]] = defaultdict(list)
        self._other_files = sorted(folder.label_media)
        self._missing: set[str] = set()
        self.name_files: list[Path] = []
        self.listed: dict[Path, list[PixelBoxes]] = defaultdict(list)
        self.categories: list[str] = []
        texts = (path for path, _, _ in folder.others if path.suffix.lower() == yolo.SUFFIX)
        self._has_yolo_directory = any(_YOLO_DIRECTORY in _label_directories(path) for path in texts)
        for entry in sorted(folder.others):
            self._add(entry)
        for sample in edge_impulse.read_samples(folder):
            if sample.boxes is not None and sample.path:
                self.listed[sample.path].append(PixelBoxes(sample.source, sample.boxes))
            elif sample.boxes is not None:
                self._missing.add(sample.name)
        self.descriptions = data_yaml.find_descriptions(folder)
        covered = {file: data_yaml.declare_splits(folder, file, each) for file, each in self.descriptions.items()}
        inside = {path for each in covered.values() for paths in each.splits for path in paths}
        outside = {path for each in covered.values() for path in each.outside} - inside
        self._outside = sorted(path for path, _, _ in self.pictures if path in outside)
        self.pictures = [entry for entry in self.pictures if entry[0] not in outside]
        labeled = {entry[0] for entry in self.pictures if self._has_labels(entry)}
        self._backgrounds = self._find_backgrounds(covered, labeled) - labeled
        labeled |= self._backgrounds
        self.labeled = [entry for entry in self.pictures if entry[0] in labeled]
        self.labeled.sort(key=lambda picture: max(time for _, _, time in (picture, *self._own_files(picture))))

    def _add(self, entry: Entry) -> None:
        path = entry[0]
        if edge_impulse.is_list(path):
            return
        if may_have_names(path):
            self.name_files.append(path)
        elif path.suffix.lower() == voc.SUFFIX or self._is_yolo(path):
            self._label_files[path.suffix.lower(), pairing_key(path)].append(entry)
        elif pairing_key(path) not in self._pictures and coco.is_coco(self._folder.directory / path):
            annotations = coco.read_annotations(self._folder, path)
            self.categories += annotations.names
            self._missing.update(annotations.missing)
            for picture, boxes in annotations.boxes.items():
                self.listed[picture].append(boxes)
        else:
            self._other_files.append(path)

    def _is_yolo(self, path: Path) -> bool:
        """Return whether a file may have YOLO's labels. Beside ``labels``, ``annotations`` has another tool's."""
        directories = _label_directories(path)
        is_foreign = self._has_yolo_directory and directories and _YOLO_DIRECTORY not in directories
        return path.suffix.lower() == yolo.SUFFIX and not is_foreign

    def _find_backgrounds(self, covered: dict[Path, data_yaml.Coverage], labeled: set[Path]) -> set[Path]:
        """Return the pictures without a label file that show nothing, as Ultralytics reads a data set.

        A picture is only unlabeled if no YAML file lists it, if it came later, or if its split has no labels.
        """
        times = {path: time for path, _, time in self.pictures}
        backgrounds: set[Path] = set()
        for file, coverage in covered.items():
            end = os.stat(file).st_mtime_ns + _EXPORT_DURATION_NS
            for paths in coverage.splits:
                if not labeled.isdisjoint(paths):
                    backgrounds.update(path for path in paths if path in times and times[path] <= end)
        return backgrounds

    def _has_labels(self, picture: Entry) -> bool:
        return bool(self._own_files(picture)) or picture[0] in self.listed

    def _own_files(self, picture: Entry) -> list[Entry]:
        return self.label_files(picture, yolo.SUFFIX) or self.label_files(picture, voc.SUFFIX)

    def record(self, picture: Entry) -> tuple[object, ...]:
        """Return a labeled picture and its labels. They identify the example, so relabeling makes it a new one."""
        return picture, *self._own_files(picture), *(each.boxes for each in self.listed.get(picture[0], [])[:1])

    def label_files(self, picture: Entry, suffix: str) -> list[Entry]:
        """Return the label files of one format that have a picture's name."""
        return self._label_files.get((suffix, pairing_key(picture[0])), [])

    def label_file(self, picture: Entry, suffix: str) -> Path | None:
        """Return a picture's label file in one format, if it has one. Raise `ConfigError` if that is ambiguous."""
        files = self.label_files(picture, suffix)
        paths = [path for path, _, _ in self._pictures[pairing_key(picture[0])] + files]
        if files and len(paths) > 2:
            problem = f"expected one picture and one label file of a name, found {', '.join(map(str, paths))}"
            raise ConfigError(f"{self._folder.directory}: {problem}. Rename or remove one")
        return paths[-1] if files else None

    def notes(self) -> Iterator[str]:
        """Yield notes on the backgrounds, and on the files that are not used."""
        for note in note_files("took {} pictures without a label file for backgrounds", sorted(self._backgrounds)):
            yield f"{note}. If they are only unlabeled, move them out of the export"
        yield from note_files("ignored {} pictures that are in none of the YAML file's splits", self._outside)
        labeled = set(self.labeled)
        unlabeled = [entry[0] for entry in self.pictures if entry not in labeled]
        remedy = "list it with no boxes" if self.listed else "give it an empty label file"
        for note in note_files("skipped {} pictures without a label file", unlabeled):
            yield f"{note}. If nothing is in a picture, {remedy}"
        orphans = [entries[0][0] for (_, key), entries in self._label_files.items() if key not in self._pictures]
        yield from note_files(
            "ignored {} label files without a picture", [path for path in orphans if not is_metadata(path)]
        )
        yield from note_files("ignored {} listed pictures that are missing", sorted(self._missing))
        yield from note_files(
            "ignored {} files of other formats", [path for path in self._other_files if not is_metadata(path)]
        )
