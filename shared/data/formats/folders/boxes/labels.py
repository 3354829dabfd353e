"""Read a directory of pictures with label files in YOLO's text format, or with Edge Impulse's lists of boxes.

Box coordinates refer to the upright picture, as labeling tools show it. They stay valid if the media reader stretches
it. For a FOMO, it crops the picture, so the boxes are cropped too. Labels are small, and are not cached.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting import box_rows as rows
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.folders import media
from fleetfed.shared.data.formats.folders.boxes.class_lists import Names, files_above, read_names
from fleetfed.shared.data.formats.folders.boxes.edge_impulse import parse_box
from fleetfed.shared.data.formats.folders.boxes.layout import Layout, has_exports
from fleetfed.shared.data.formats.folders.pictures import upright_size
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.data.names import first_names, name_key
from fleetfed.shared.data.text.lines import number_lines, read_blocks
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.boxes import MAX_CLASSES
from fleetfed.shared.model.cells import visible_fractions
from fleetfed.shared.model.pixels import picture_shape

_MAX_LABEL_FILE_LINES: Final = 10_000
"""This is far more than the boxes that a picture may have, so a longer file is rejected anyway."""


def read_boxes(intake: Intake, directory: Path, targets: Targets) -> Examples:
    """Read the newest labeled pictures; return and raise as `media.read`."""
    layout = Layout(directory, intake.config.encoding)
    if not (layout.labeled and (layout.has_lists or has_exports(directory))):
        raise DataError(
            DataProblem.MISSING,
            f"{directory} has no labeled pictures. An object detector needs images/NAME.jpg and labels/NAME.txt, "
            "both files next to a classes.txt, or pictures in a bounding_boxes.labels. Export in YOLO's or Edge "
            "Impulse's format, and use the export's top directory",
        )
    if layout.has_lists and targets.card and not targets.names:
        raise DataError(
            DataProblem.UNFIT,
            f"{directory} names the classes, but the model does not, so they cannot be matched. Build the model with "
            "its --label-file. Edge Impulse's deployments include it as labels.txt",
        )
    labels = _Labels(directory, layout, targets, intake.config.encoding)
    content = media.read_entries(intake, directory, layout.labeled, targets, labels.read)
    intake.notes += [*layout.notes(), *labels.notes()]
    return content


class _Labels:
    """Parses the label files of one load, and maps their classes to the model's class indices."""

    def __init__(self, directory: Path, layout: Layout, targets: Targets, encoding: str) -> None:
        self._encoding = encoding
        self._directory = directory
        self._layout = layout
        self._targets = targets
        self._unnamed: set[int] = set()
        self._cropped_counts: dict[Entry, int] = {}
        parents = {path.parent for picture in layout.labeled for path, _, _ in layout.label_files(picture)}
        self._names = {parent: self._find_names(parent) for parent in sorted(parents)}

    def _find_names(self, parent: Path) -> Names | None:
        """Return the class names for the label files in a subdirectory."""
        paths = self._layout.name_files
        nearby = [
            path for path in paths if parent.is_relative_to(path.parent) or path.parent == parent.parent / "images"
        ]
        # A split without a list of names uses another split's list. Otherwise, its class indices would be mistaken for
        # the model's class indices.
        names = (
            read_names((self._directory / path for path in nearby), self._encoding)
            or read_names((self._directory / path for path in paths), self._encoding)
            or read_names(files_above(self._directory), self._encoding)
        )
        if names and self._targets.card and not self._targets.names:
            raise DataError(
                DataProblem.UNFIT,
                f"{names.file} names the classes, but the model does not, so they cannot be matched. Build the model "
                "with its --label-file. If the labels already have the model's class numbers, remove the list of names",
            )
        return names

    def read(self, picture: Entry) -> tuple[Array, object]:
        """Return a picture's target and its `Layout.record`; raise `ConfigError` or `OSError` if it is unusable."""
        path = self._directory / picture[0]
        readings = {file: self._read_listed(picture, file, boxes) for file, boxes in self._layout.listed(picture)}
        if self._layout.label_files(picture):
            file = self._layout.label_file(picture)
            readings[file] = self._read_file(file)
        (file, box_rows), *others = readings.items()
        for other_file, other_rows in others:
            if not rows.are_same(box_rows, other_rows):
                problem = f"{path} has different boxes in {file} and in {other_file}"
                raise DataError(DataProblem.UNFIT, f"{problem}. Remove the file that is outdated")
        card = self._targets.card
        if box_rows and card and card.objects and card.objects.grid and (shape := picture_shape(card.input_shape)):
            visible = rows.crop(box_rows, visible_fractions(upright_size(path), (shape.width, shape.height)))
            self._cropped_counts[picture] = len(box_rows) - len(visible)
            box_rows = visible
        try:
            return rows.as_target(box_rows), self._layout.record(picture)
        except ValueError as error:
            where = path if self._layout.listed(picture) else self._directory / file
            raise DataError(DataProblem.UNFIT, f"{where}: {error}") from error

    def _read_listed(self, picture: Entry, file: Path, boxes: Any) -> list[list[float]]:
        size = upright_size(self._directory / picture[0])
        try:
            if not isinstance(boxes, list):
                raise ValueError(f"expected a list of boxes, found {boxes!r:.60}. Use [] for a picture without any")
            named = [parse_box(box, size) for box in boxes]
            box_rows = [[self._targets.number_of_name(name), *box] for name, box in named]
            for row in box_rows:
                rows.check_row(row)
        except ValueError as error:
            raise DataError(DataProblem.UNFIT, f"{self._directory / file}: {picture[0].name}: {error}") from error
        return box_rows

    def _read_file(self, file: Path) -> list[list[float]]:
        path = self._directory / file
        box_rows = []
        with closing(read_blocks(path, self._encoding)) as blocks:
            for number, line in itertools.islice(number_lines(blocks), _MAX_LABEL_FILE_LINES):
                try:
                    box_rows.append(self._parse(line, self._names[file.parent]))
                except ValueError as error:
                    raise DataError(DataProblem.UNFIT, f"{path}: line {number}: {error}") from error
        return box_rows

    def _parse(self, line: str, names: Names | None) -> list[float]:
        try:
            row = [float(word) for word in line.split()]
        except ValueError:
            row = []
        if len(row) != 5:
            # Extra columns could be a polygon, keypoints or a track id. They look alike, so reject them all.
            remedy = "Export without confidences, track ids, angles, keypoints or polygons"
            if len(row) < 5:
                remedy = "Correct or remove the line"
            raise ValueError(f"expected 5 numbers ({rows.ROW_FORMAT}), found {line.strip()[:60]!r}. {remedy}")
        objects = self._targets.objects
        rows.check_row(row, objects.classes if objects and not names else MAX_CLASSES)
        return [self._model_class(int(row[0]), names), *row[1:]]

    def _model_class(self, number: int, names: Names | None) -> int:
        if names is None:
            self._unnamed.add(number)
            return number
        if number not in names.by_number:
            raise ValueError(f"class {number} has no name in {names.file}, which counts from 0. Correct one of them")
        try:
            return self._targets.number_of_name(names.by_number[number])
        except ValueError as error:
            raise ValueError(f"{error}. Give it the model's name in {names.file}, or remove its boxes") from error

    def notes(self) -> Iterator[str]:
        """Yield notes on how the labels were interpreted."""
        if count := sum(self._cropped_counts.values()):
            yield f"ignored {count} boxes outside the central part of their picture, which is all that a FOMO sees"
        objects = self._targets.objects
        if not (objects and objects.names):
            return
        if self._unnamed:
            meaning = ", ".join(f"{number} is {objects.name_of(number)!r}" for number in sorted(self._unnamed)[:3])
            yield f"the labels have no class names, so the model's numbers apply ({meaning}). Add a classes.txt"
        names_by_file = {names.file: names.by_number for names in self._names.values() if names}
        for file, by_number in names_by_file.items():
            listed = set(map(name_key, by_number.values()))
            missing = [name for name in map(objects.name_of, objects.trained) if name_key(name) not in listed]
            if missing:
                yield (
                    f"{file} lacks {first_names(missing)}, which the model trains. Such objects in these pictures "
                    "count as background. Label them too"
                )
