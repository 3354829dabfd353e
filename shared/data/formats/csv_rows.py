"""Read examples from a CSV table: labels in one column or several, and numbers in all others."""

from __future__ import annotations

import itertools
import math
import re
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final, cast

import numpy as np

from fleetfed.shared.data.config import SAMPLE_WEIGHT_NAME, DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.columns import in_model_order
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.data.names import first_names
from fleetfed.shared.data.splitting.fingerprints import Fingerprints
from fleetfed.shared.data.text import unsupported
from fleetfed.shared.data.text.blocks import BlockParser
from fleetfed.shared.data.text.lines import read_blocks, read_start
from fleetfed.shared.data.text.numbers import DecimalMarks, DoubtError, parse_number, parse_plain
from fleetfed.shared.data.text.table import TextTable, check_decoded, check_distinct, explain_missing
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import BLOCK_VALUES, Array

SUFFIXES: Final = (".csv", ".tsv", ".txt", ".log", ".dat")
_HEAD_CHARACTERS: Final = 4096
_CELLS_PER_BATCH: Final = 1 << 12
_MAX_CACHED_LABELS: Final = 65_536
"""No model has more classes than this."""
_FLOAT32_MAX: Final = float(np.finfo(np.float32).max)
LABEL_REMEDY: Final = "set `label` to the name of the label column (--label-column on the command line)"


def matches(path: Path, config: DataConfig, targets: Targets) -> bool:
    """Return whether a path is a file. Any file that has no other format is tried as a table."""
    return path.is_file()


def read(intake: Intake, path: Path, targets: Targets) -> Iterator[Examples]:
    """Yield the usable rows.

    Raises:
        ConfigError: the file is not a table, a column is missing, or a cell has several meanings.
    """
    names, columns, marks = _survey(intake.config, path, targets, may_skip=True)
    with _open_table(intake.config, path, targets) as table:
        if table.names != names:
            raise ValueError("its header has changed")
        yield from _Rows(table, columns, marks, intake, targets).batches()
        intake.notes += table.notes


def read_fingerprints(config: DataConfig, path: Path) -> Fingerprints:
    """Return a fingerprint of each row's text."""
    with _open_table(config, path, Targets()) as table:
        return np.fromiter((zlib.crc32(line.encode()) for line in table.lines()), dtype=np.uint32)


def read_columns(config: DataConfig, path: Path, targets: Targets) -> tuple[str, ...]:
    """Return the names of the input columns; raise as `read`."""
    with _open_table(config, path, targets) as table:
        return _Columns(table, config, targets).names


@contextmanager
def _open_table(config: DataConfig, path: Path, targets: Targets) -> Iterator[TextTable]:
    unsupported.check_is_table(path, read_start(path, config.encoding, _HEAD_CHARACTERS), unsupported.DATA_REMEDY)
    with closing(read_blocks(path, config.encoding)) as blocks:
        yield TextTable(str(path), blocks, key=config.label_columns[0], remedy=LABEL_REMEDY, needed=targets.needed)


def _survey(
    config: DataConfig, path: Path, targets: Targets, *, may_skip: bool
) -> tuple[list[str], _Columns, list[str]]:
    """Return a table's header, the roles of its columns, and the decimal mark of each numeric one."""
    with _open_table(config, path, targets) as table:
        columns = _Columns(table, config, targets)
        marks = DecimalMarks(config.decimal, table.separator)
        rows: list[list[str]] = []

        def observe() -> None:
            for column in columns.numeric if rows else ():
                marks.observe(str(column), [row[column] for row in rows])
            rows.clear()

        def skips(block: str) -> bool:
            observe()
            return may_skip and marks.skips(block)

        for _, row in table.rows(lambda _: None, skips):
            # If 1,019 was cut to 1,01, it would seem to have a decimal comma.
            is_cut = table.is_truncated and not re.search(r"[.,]\d{3}$", row[-1])
            rows.append([*row[:-1], ""] if is_cut else row)
            if len(rows) * len(row) > BLOCK_VALUES:
                observe()
        observe()
    if marks.needs_skipped_lines():
        return _survey(config, path, targets, may_skip=False)
    return table.names, columns, [marks.of(str(column)) for column in columns.numeric]


class _Columns:
    """The roles of a table's columns, as indices.

    Attributes:
        label: the column whose cells may be class names. Other labels are numbers like the inputs.
        numeric: the inputs in the model's order, then the numeric targets, then the weight.
    """

    def __init__(self, table: TextTable, config: DataConfig, targets: Targets) -> None:
        def find(name: str, remedy: str, *, needed: bool) -> int | None:
            column = table.column(name)
            if column is None and needed:
                raise ConfigError(f"{table.where}: {explain_missing(name, table.names, remedy)}")
            return column

        found = (find(name, LABEL_REMEDY, needed=targets.needed) for name in targets.in_order(config.label_columns))
        labels = [column for column in found if column is not None]
        self.label = labels[0] if len(labels) == 1 and targets.labels_are_classes else None
        self.targets = labels if self.label is None and (targets.needed or targets.card is None) else []
        remedy = "set `sample_weight` to the name of the weight column"
        self.weight = find(config.sample_weight, remedy, needed=config.sample_weight != SAMPLE_WEIGHT_NAME)
        ignored = {*map(table.column, config.ignore), *labels, self.weight}
        # pandas writes its index as an unnamed column, and a separator at the end of a line adds another.
        others = [
            index
            for index, name in enumerate(table.names)
            if name and not name.startswith("Unnamed:") and index not in ignored
        ]
        if not others:
            raise ConfigError(f"{table.where} has no columns other than {first_names(config.label_columns)}")
        names = [table.names[index] for index in others]
        self.inputs = [others[position] for position in choose_inputs(names, config, targets, table.where)]
        self.names = tuple(table.names[index] for index in self.inputs)
        self.numeric = self.inputs + self.targets + ([] if self.weight is None else [self.weight])


def ignore_remedy(name: str) -> str:
    """Return how to leave out a column, for a message."""
    return f"set ignore = [{name!r}] (--ignore on the command line)"


def choose_inputs(names: list[str], config: DataConfig, targets: Targets, where: str) -> list[int]:
    """Like `in_model_order`, but name the encoding if it is why a column is missing or garbled."""
    try:
        order = in_model_order(names, targets.card, where, processed=bool(config.processing))
    except DataError:
        check_decoded(where, names)
        raise
    check_distinct(where, [names[position] for position in order], names)
    return order


class _Rows:
    """Turns a table's rows into examples. A block that NumPy cannot parse is read row by row."""

    def __init__(self, table: TextTable, columns: _Columns, marks: list[str], intake: Intake, targets: Targets) -> None:
        self._table = table
        self._columns = columns
        self._marks = marks
        self._common_mark = marks[0] if len(set(marks)) == 1 else ""
        self._intake = intake
        self._targets = targets
        self._parser = BlockParser(table.separator, len(table.names), columns.numeric, columns.label)
        self._label_numbers: dict[str, float] = {}

    def batches(self) -> Iterator[Examples]:
        """Yield the examples, oldest first."""
        parts = self._table.parsed_rows(self._intake.skip, self._parse_block)
        for is_block, run in itertools.groupby(parts, lambda part: isinstance(part, np.ndarray)):
            if is_block:
                yield from map(self._examples, cast("Iterator[Array]", run))
                continue
            rows = filter(None, (self._parse_row(cells) for _, cells in run))
            while batch := list(itertools.islice(rows, _CELLS_PER_BATCH // len(self._marks) + 1)):
                with np.errstate(over="ignore"):
                    values = np.array(batch, np.float32)
                yield self._examples(values)

    def _examples(self, rows: Array) -> Examples:
        """Split rows that have the numeric columns, and then the class."""
        columns = self._columns
        inputs = len(columns.inputs)
        y = None if columns.label is None else rows[:, -1]
        if columns.targets:
            y = rows[:, inputs : inputs + len(columns.targets)]
        return Examples({"x": rows[:, :inputs]}, y, columns.names, None if columns.weight is None else rows[:, -2])

    def _parse_block(self, block: str) -> Array | None:
        """Return a block's rows as `_examples` takes them; None if one of them needs the rules for single rows."""
        if self._common_mark in ("", self._table.separator):
            return None
        try:
            values, texts = self._parser.parse(block, self._common_mark)
            numbers = {text: self._label_number(text, 0) for text in dict.fromkeys(texts)}
        except ValueError:
            return None
        labels = np.fromiter(map(numbers.__getitem__, texts), np.float32) if texts else np.zeros(len(values), "f4")
        return np.column_stack([values, labels])

    def _parse_row(self, row: list[str]) -> list[float] | None:
        table, columns = self._table, self._columns
        column = columns.label
        try:
            label = 0.0 if column is None else self._label_number(row[column], 1)
            numbers = parse_plain([row[index] for index in columns.numeric], self._common_mark)
            # NaN, infinity and values too large for float32 all show up in the sum.
            if numbers is None or not sum(map(abs, numbers)) <= _FLOAT32_MAX:
                numbers = []
                for column, mark in zip(columns.numeric, self._marks, strict=True):
                    numbers.append(self._number(row[column], column, mark))
        except ValueError as error:
            located = table.error(table.line, str(error), column)
            # Truncation affects only the end of a row. An error in an earlier column is a real error in the data.
            if table.is_truncated and column == len(table.names) - 1:
                table.drop_last_row()
            elif isinstance(error, DoubtError):
                raise located from None
            else:
                self._intake.skip(DataError(DataProblem.UNFIT, str(located)) if column == columns.label else located)
            return None
        return [*numbers, label]

    def _label_number(self, label: str, count: int) -> float:
        if label not in self._label_numbers:
            self._targets.check_decoded(label)
            if len(self._label_numbers) > _MAX_CACHED_LABELS:
                self._label_numbers.clear()
            self._label_numbers[label] = self._targets.number(label, count=count)
        return self._label_numbers[label]

    def _number(self, cell: str, column: int, mark: str) -> float:
        """Return a cell's value, or raise `ValueError` with the reason and the remedy."""
        remedy = "fix the value or remove the line"
        try:
            value = parse_number(cell, mark)
        except DoubtError:
            raise
        except ValueError as error:
            if column not in self._columns.inputs:
                raise ValueError(f"{error}, but the model needs a numeric target; {remedy}") from None
            advice = f"If the column is not a model input, {ignore_remedy(self._table.names[column])}"
            raise ValueError(f"{error}; {remedy}. {advice}") from None
        if abs(value) <= _FLOAT32_MAX or self._intake.config.allow_missing:
            return value
        if math.isnan(value):
            raise ValueError("the value is missing; fill it in, or remove the line")
        raise ValueError(f"{cell[:40]!r} is not finite or is too large; {remedy}")
