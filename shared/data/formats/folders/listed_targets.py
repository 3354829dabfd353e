"""Labels from a table with a row for each file, such as the ``metadata.csv`` of Hugging Face's image folders."""

from __future__ import annotations

import itertools
import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.formats.csv_rows import LABEL_REMEDY
from fleetfed.shared.data.formats.errors import data_errors
from fleetfed.shared.data.formats.folders.folder import (
    TABLE_SUFFIXES,
    Folder,
    has_media,
    is_export,
    is_media,
    may_be_sorted,
)
from fleetfed.shared.data.formats.folders.labeling import Decoder, Label, Labeling, note_files
from fleetfed.shared.data.formats.listing import Entry
from fleetfed.shared.data.splitting.split_names import split_named
from fleetfed.shared.data.text.lines import read_blocks
from fleetfed.shared.data.text.numbers import DecimalMarks, DoubtError, is_gap, parse_number
from fleetfed.shared.data.text.table import TextTable, explain_missing
from fleetfed.shared.errors import DataError, DataProblem

_SPLIT_COLUMN: Final = "split"
_MAX_PEEKED_TABLES: Final = 8
_PEEKED_ROWS: Final = 5


@contextmanager
def _open(path: Path, config: DataConfig) -> Iterator[TextTable]:
    with data_errors(path), closing(read_blocks(path, config.encoding)) as blocks:
        yield TextTable(str(path), blocks, key=config.label_columns[0], needed=False)


def _file_column(path: Path, config: DataConfig, *, needs_labels: bool = False) -> int | None:
    """Return a table's first column that names pictures or recordings, if there is one."""
    if path.suffix.lower() in TABLE_SUFFIXES and os.path.isfile(path):
        with suppress(DataError), _open(path, config) as table:
            if needs_labels and all(table.column(name) is None for name in config.label_columns):
                return None
            for _, cells in itertools.islice(table.rows(lambda _: None), _PEEKED_ROWS):
                for column, cell in enumerate(cells):
                    if is_media(Path(cell.strip())):
                        return column
    return None


def _has_table(directory: Path, config: DataConfig, *, needs_labels: bool = False) -> bool:
    tables = [path for path in listing.peek(directory) if path.suffix.lower() in TABLE_SUFFIXES]
    columns = (_file_column(path, config, needs_labels=needs_labels) for path in tables[:_MAX_PEEKED_TABLES])
    return any(column is not None for column in columns) and has_media(directory)


def _is_number(cell: str) -> bool:
    """Return whether a cell is a number in digits. A word such as ``on`` may be a class."""
    try:
        parse_number(cell, ".")
    except ValueError:
        return False
    return any(map(str.isdecimal, cell))


class ListedTargets(Labeling):
    """The table has a column of file names, the columns of the ``label`` setting, and perhaps ``split``."""

    def __init__(self, folder: Folder, config: DataConfig, targets: Targets) -> None:
        super().__init__(folder, config, targets)
        self._rows: dict[Path, dict[tuple[str, ...], Path]] = defaultdict(dict)
        self._marks: dict[Path, list[str]] = {}
        self._missing: list[str] = []
        self._problems: list[str] = []
        self._problem = f"{folder.directory}: its table lists none of its files. Correct the column of file names"
        for path, _, _ in sorted(folder.others):
            if (column := _file_column(folder.directory / path, config)) is not None:
                with _open(folder.directory / path, config) as table:
                    self._read_table(table, path, column, config)
        self.labeled = [entry for entry in folder.media if entry[0] in self._rows]

    def _read_table(self, table: TextTable, path: Path, file_column: int, config: DataConfig) -> None:
        names = self.targets.in_order(config.label_columns)
        if missing := [name for name in names if table.column(name) is None]:
            self._problem = f"{table.where}: {explain_missing(missing[0], table.names, LABEL_REMEDY)}"
            return
        columns = [column for column in map(table.column, names) if column is not None]
        split_column = table.column(_SPLIT_COLUMN)
        rows = []
        for _, cells in table.rows(lambda error: self._problems.append(str(error))):
            rows.append(tuple(cells[column].strip() for column in columns))
            if file := self.folder.locate(cells[file_column].strip(), path.parent):
                self._rows[file][rows[-1]] = path
                listed = "" if split_column is None or split_column in columns else cells[split_column].strip()
                if split := split_named(listed) or split_named(path.stem):
                    self.folder.declare([file], split)
            else:
                self._missing.append(cells[file_column])
        marks = DecimalMarks(config.decimal, table.separator)
        for name, values in zip(names, zip(*rows, strict=True), strict=False):
            marks.observe(name, values)
        self._marks[path] = list(map(marks.of, names))

    @staticmethod
    def is_described(directory: Path) -> bool:
        """Return whether a directory has a table of its files, and these are not sorted into classes."""
        return _has_table(directory, DataConfig()) and not may_be_sorted(directory)

    @classmethod
    def matches(cls, directory: Path, config: DataConfig, targets: Targets) -> bool:
        """Return whether a table is used. For classes, one without the label column is only an index.

        Beside directories of classes, the model or ``label`` must also ask for it.
        """
        takes_classes = targets.labels_are_classes or bool(targets.names)
        is_wanted = config.label != DataConfig().label or not takes_classes

        def is_used(path: Path) -> bool:
            return _has_table(path, config, needs_labels=takes_classes) and (is_wanted or not may_be_sorted(path))

        return is_export(directory, is_used)

    def check(self) -> None:
        """Reject tables that label no file, or whose numbers have two meanings."""
        if not self.labeled:
            raise DataError(DataProblem.UNFIT, self._problem)
        for entry in self.labeled:
            for cells, table in self._rows[entry[0]].items():
                try:
                    self._parse(cells, table)
                except DoubtError as error:
                    raise DataError(DataProblem.UNFIT, f"{self.folder.directory / table}: {error}") from None
                except ValueError:
                    continue

    def has_labels(self) -> bool:
        """Return whether a table has the label columns."""
        return bool(self.labeled)

    def record(self, entry: Entry) -> object:
        """Return a file and its labels, so that a corrected label makes a new example."""
        return entry, *self._rows[entry[0]]

    def class_name(self, entry: Entry) -> str:
        """Return a file's only label, unless it is a number or a mark for a gap. A word such as ``none`` is a name."""
        cells = min(self._rows.get(entry[0], ()), default=())
        if len(cells) != 1 or self._is_numeric or _is_number(cells[0]):
            return ""
        is_word = cells[0].isalpha() and cells[0].upper() != "NA"
        return cells[0] if not is_gap(cells[0]) or (is_word and not self._number_share) else ""

    @cached_property
    def _number_share(self) -> float:
        are_numbers = [_is_number(cell) for rows in self._rows.values() for cells in rows for cell in cells]
        return sum(are_numbers) / max(len(are_numbers), 1)

    @property
    def _is_numeric(self) -> bool:
        """Whether most labels are numbers, so that a cell such as ``#DIV/0!`` is a fault and not a class."""
        return 2 * self._number_share > 1

    def read(self, entry: Entry, decoder: Decoder) -> Label:
        """Return a class, or a number for each label column."""
        (cells, table), *others = self._rows[entry[0]].items()
        try:
            if others:
                raise ValueError("it is listed twice, with different labels. Remove the row that is outdated")
            return Label(np.array(self._parse(cells, table), np.float32))
        except ValueError as error:
            raise DataError(DataProblem.UNFIT, f"{self.folder.directory / table}: {entry[0].name}: {error}") from None

    def _parse(self, cells: tuple[str, ...], table: Path) -> float | list[float]:
        is_single = len(cells) == 1 and self.targets.labels_are_classes
        if is_single and (self.targets.card or not self._is_numeric):
            self.targets.check_decoded(cells[0])
            return self.targets.number(cells[0], count=0)
        numbers = list(map(parse_number, cells, self._marks[table]))
        if not all(abs(number) <= float(np.finfo(np.float32).max) for number in numbers):
            raise ValueError("a target is missing or too large. Correct it, or remove the row")
        return numbers[0] if is_single else numbers

    def notes(self) -> Iterator[str]:
        """Yield notes on the files and rows that are not used."""
        unlisted = [path for path, _, _ in self.media if path not in self._rows]
        yield from note_files("skipped {} files that no table labels", unlisted)
        yield from note_files("ignored {} rows whose file is missing or ambiguous", self._missing)
        yield from note_files("skipped {} unusable rows", self._problems)
