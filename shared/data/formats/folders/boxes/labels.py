"""The boxes of a directory's pictures, in the formats of YOLO, Pascal VOC, COCO and Edge Impulse.

Box coordinates refer to the upright picture, as labeling tools show it. Labels are small, and are not cached.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import numpy as np

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting import box_rows
from fleetfed.shared.data.fitting.frames import Frame
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.folders import edge_impulse
from fleetfed.shared.data.formats.folders.boxes import coco, voc, yolo
from fleetfed.shared.data.formats.folders.boxes.class_lists import Names, files_above, may_have_names, read_names
from fleetfed.shared.data.formats.folders.boxes.data_yaml import YAML_SUFFIXES
from fleetfed.shared.data.formats.folders.boxes.export import BoxExport
from fleetfed.shared.data.formats.folders.boxes.pixel_boxes import PixelBoxes
from fleetfed.shared.data.formats.folders.folder import PICTURE_DIRECTORIES, TABLE_SUFFIXES, Folder, may_be_sorted
from fleetfed.shared.data.formats.folders.labeling import Decoder, Label, Labeling
from fleetfed.shared.data.formats.folders.pictures import Pictures, upright_size
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.data.names import first_names
from fleetfed.shared.data.text.lines import UNDECODABLE, explain_undecodable
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.boxes import MAX_CLASSES, MAX_LABELED_BOXES_PER_PICTURE

_Rows = list[list[float]]


class Boxes(Labeling):
    """Parses the labels of one load, and maps their classes to the model's class numbers.

    Some exports have several formats. YOLO's files come first if their classes have names, then lists, then VOC's.
    """

    def __init__(self, folder: Folder, config: DataConfig, targets: Targets) -> None:
        super().__init__(folder, config, targets)
        self._export = BoxExport(folder)
        self.media, self.labeled = self._export.pictures, self._export.labeled
        self._names: dict[Path, Names | None] = {}
        self._ignored: dict[Entry, list[str]] = {}
        self._cropped: dict[Entry, int] = {}
        self._crowded: set[Path] = set()

    @staticmethod
    def is_described(directory: Path) -> bool:
        """Return whether a directory has boxes in any format."""
        return any(module.has_boxes(directory) for module in (yolo, edge_impulse, voc, coco))

    @classmethod
    def matches(cls, directory: Path, config: DataConfig, targets: Targets) -> bool:
        """Return whether a directory is read for an object detector, or has boxes and the model needs no labels.

        Directories of classes stay so if only some of their pictures have boxes.
        """
        if targets.objects or targets.needed:
            return bool(targets.objects)
        if not (super().matches(directory, config, targets) or voc.has_boxes(directory, is_sparse=True)):
            return False
        if not may_be_sorted(directory):
            return True
        export = BoxExport(Folder(directory, config.encoding))
        has_picture_directory = any(
            PICTURE_DIRECTORIES & set(map(str.lower, path.parts)) for path, _, _ in export.labeled
        )
        return has_picture_directory or 2 * len(export.labeled) > len(export.pictures)

    def record(self, entry: Entry) -> object:
        """Return a picture and its labels."""
        return self._export.record(entry)

    def check(self) -> None:
        """Reject a directory without labels, and classes that cannot be matched with the model's."""
        directory, targets = self.folder.directory, self.targets
        if not self.labeled and self.media and (unread := self._unread_label_files()):
            raise DataError(
                DataProblem.MISSING,
                f"{directory} has no labeled pictures: {min(unread)} gives them no boxes in a supported format. Export "
                "the labels as YOLO, Pascal VOC or COCO JSON",
            )
        if not self.labeled:
            raise DataError(
                DataProblem.MISSING,
                f"{directory} has no labeled pictures. An object detector needs images/NAME.jpg and labels/NAME.txt, "
                "or an export in the format of Pascal VOC, COCO or Edge Impulse. Use the export's top directory",
            )
        files = [(picture, file) for picture in self.labeled for file in self._export.label_files(picture, yolo.SUFFIX)]
        self._names = {parent: self._find_names(parent) for parent in sorted({file[0].parent for _, file in files})}
        has_names = any(self._names.values()) or any(map(self._has_named_boxes, self.labeled))
        if has_names and targets.card and not targets.names:
            raise DataError(
                DataProblem.UNFIT,
                f"{directory} names the classes, but the model does not, so they cannot be matched. Build the model "
                "with its --label-file. If the labels already have the model's class numbers, remove the list of names",
            )
        unnamed = [
            file[0] for picture, file in files if not (self._names[file[0].parent] or self._has_named_boxes(picture))
        ]
        for path in unnamed if targets.objects and len(targets.names) > 1 else ():
            if not self._has_models_numbers(path):
                raise DataError(
                    DataProblem.UNFIT,
                    f"{directory} does not say what the class numbers in {path} mean. Put their names into a "
                    "classes.txt or the export's YAML file, in this directory. If the labels have the model's own "
                    "numbers, copy its label file there as classes.txt",
                )

    def _unread_label_files(self) -> list[Path]:
        """Return the files that may be another tool's labels, in a directory without labeled pictures."""
        paths = (path for path, _, _ in self.folder.others if not may_have_names(path))
        return [path for path in paths if path.suffix.lower() in (voc.SUFFIX, ".json", *TABLE_SUFFIXES)]

    def _has_models_numbers(self, path: Path) -> bool:
        """Return whether a file has only trained classes, with higher numbers than an export would give them."""
        trained = self.targets.objects.trained if self.targets.objects else ()
        # Whoever reads an unusable file reports it.
        with suppress(ConfigError, OSError):
            lines = self._read_lines(path, MAX_CLASSES)
            return all(row[0] in trained and row[0] >= len(trained) for _, row in lines)
        return True

    def _has_named_boxes(self, picture: Entry) -> bool:
        return picture[0] in self._export.listed or bool(self._export.label_files(picture, voc.SUFFIX))

    def _find_names(self, parent: Path) -> Names | None:
        """Return the class names for the label files in a subdirectory."""
        directory, export = self.folder.directory, self._export
        paths = export.name_files
        if any(file.is_relative_to(directory) for file in export.descriptions):
            paths = [
                each
                for each in paths
                if each.suffix.lower() not in YAML_SUFFIXES or directory / each in export.descriptions
            ]
        nearby = [
            path for path in paths if parent.is_relative_to(path.parent) or path.parent == parent.parent / "images"
        ]
        # A split without a list of names uses another split's list.
        inside = [[directory / path for path in each] for each in (nearby, paths)]
        lists = (
            read_names(each, self.folder.encoding) for each in (*inside, export.descriptions, files_above(directory))
        )
        return next(filter(None, lists), None)

    def read(self, entry: Entry, decoder: Decoder) -> Label:
        """Return a picture's boxes in fractions of the model's input. A repeated box counts once."""
        assert isinstance(decoder, Pictures)
        objects = self.targets.objects
        rows = np.reshape(list(dict.fromkeys(map(tuple, self._read_rows(entry)))), (-1, 5))
        if len(rows) and (frame := decoder.frame(self.folder.directory / entry[0])) != Frame():
            placed = box_rows.place(rows, frame, keeps_centers=bool(objects and objects.grid))
            self._cropped[entry] = len(rows) - len(placed)
            rows = placed
        area = None
        if len(rows) > MAX_LABELED_BOXES_PER_PICTURE:
            self._crowded.add(entry[0])
            rows, area = box_rows.thin_out(rows, objects, decoder.size)
        return Label(box_rows.as_target(rows.tolist()), area)

    def _read_rows(self, picture: Entry) -> _Rows:
        export = self._export
        file = export.label_file(picture, yolo.SUFFIX)
        if file and (self._names[file.parent] or not self._has_named_boxes(picture)):
            return self._read_yolo(picture, file)
        sources = export.listed.get(picture[0], [])
        if not sources and (file := export.label_file(picture, voc.SUFFIX)):
            sources = [voc.read_boxes(self.folder.directory, file, self.folder.encoding)]
        rows, *others = [self._read_pixels(picture, source) for source in sources] or [[]]
        for source, other in zip(sources[1:], others, strict=True):
            if not box_rows.are_same(rows, other):
                path = self.folder.directory / picture[0]
                problem = f"{path} has different boxes in {sources[0].source} and in {source.source}"
                raise DataError(DataProblem.UNFIT, f"{problem}. Remove the file that is outdated")
        return rows

    def _read_lines(self, file: Path, classes: int) -> list[tuple[int, list[float]]]:
        has_keypoints = any(description.has_keypoints for description in self._export.descriptions.values())
        return yolo.read_rows(self.folder.directory / file, self.folder.encoding, classes, has_keypoints=has_keypoints)

    def _read_yolo(self, picture: Entry, file: Path) -> _Rows:
        path, names, objects = self.folder.directory / file, self._names[file.parent], self.targets.objects
        classes = objects.classes if objects and not names else MAX_CLASSES
        lines = self._read_lines(file, classes)
        if names is None:
            return [row for _, row in lines]
        for number, row in lines:
            if row[0] not in names.by_number:
                problem = f"class {row[0]:g} has no name in {names.file}, which counts from 0"
                raise DataError(DataProblem.UNFIT, f"{path}: line {number}: {problem}. Correct one of them")
        try:
            return self._number(picture, [(names.by_number[int(row[0])], row[1:]) for _, row in lines])
        except ValueError as error:
            raise DataError(DataProblem.UNFIT, f"{path}: {error}") from error

    def _read_pixels(self, picture: Entry, source: PixelBoxes) -> _Rows:
        size = upright_size(self.folder.directory / picture[0])
        try:
            rows = self._number(picture, source.parse(size))
            for row in rows:
                box_rows.check_row(row)
        except ValueError as error:
            where = f"{self.folder.directory / source.source}: {picture[0].name}"
            raise DataError(DataProblem.UNFIT, f"{where}: {error}") from error
        return rows

    def _number(self, picture: Entry, boxes: list[tuple[str, list[float]]]) -> _Rows:
        """Return the rows of named boxes, without those of classes that the model lacks."""
        unknown = [name for name, _ in boxes if not self.targets.knows(name)]
        for name in unknown[:1]:
            if UNDECODABLE in name:
                raise ValueError(explain_undecodable(name))
            # Ignoring another name for a trained class would teach that its objects are background.
            if self._unnamed_trained:
                raise ValueError(
                    f"{name[:40]!r} is not one of the model's classes, and the export lacks "
                    f"{first_names(self._unnamed_trained)}, which the model trains. If they are the same, use the "
                    "model's name. Otherwise, add the trained classes to the export's list of names or a classes.txt"
                )
        self._ignored[picture] = unknown
        return [[self.targets.number_of_name(name), *box] for name, box in boxes if self.targets.knows(name)]

    @cached_property
    def _unnamed_trained(self) -> list[str]:
        """The classes that the model trains, and that the export does not name."""
        export, objects = self._export, self.targets.objects
        names = set(export.categories)
        for listed in filter(None, self._names.values() or [self._find_names(Path())]):
            names.update(listed.by_number.values())
        for picture in self.labeled:
            names.update(*(source.names() for source in export.listed.get(picture[0], ())))
            for path, _, _ in export.label_files(picture, voc.SUFFIX):
                with suppress(ConfigError, OSError):
                    names |= voc.read_boxes(self.folder.directory, path, self.folder.encoding).names()
        numbers = set()
        for name in filter(self.targets.knows, names):
            with suppress(ValueError):
                numbers.add(self.targets.number_of_name(name))
        return [objects.name_of(number) for number in objects.trained if number not in numbers] if objects else []

    def notes(self) -> Iterator[str]:
        """Yield notes on how the labels were interpreted."""
        yield from self._export.notes()
        if count := sum(self._cropped.values()):
            yield f"ignored {count} boxes outside the central part of their picture, which is all that the model sees"
        if ignored := Counter(name for names in self._ignored.values() for name in names):
            yield f"ignored {ignored.total()} boxes of classes that the model lacks: {first_names(list(ignored))}"
        if self._crowded:
            yield (
                f"{len(self._crowded)} pictures have over {MAX_LABELED_BOXES_PER_PICTURE} boxes, such as "
                f"{min(self._crowded)}. The other objects are covered with gray"
            )
        names = next(filter(None, self._names.values()), None)
        if names and self.targets.names and self._unnamed_trained:
            yield (
                f"{names.file} lacks {first_names(self._unnamed_trained)}, which the model trains. Such objects in "
                "these pictures count as background. Label them too"
            )
