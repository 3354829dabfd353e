"""What Parquet and JSON Lines share: tables whose cells are numbers, strings or nested lists."""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from fleetfed.shared.data.class_shares import has_classes
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.csv_rows import choose_inputs, ignore_remedy
from fleetfed.shared.data.formats.named_arrays import usable_batches
from fleetfed.shared.data.intake import Intake, most_frequent
from fleetfed.shared.data.names import first_names, name_key
from fleetfed.shared.data.splitting import fingerprints
from fleetfed.shared.data.splitting.fingerprints import Fingerprints
from fleetfed.shared.data.text.numbers import (
    DecimalMarks,
    DoubtError,
    has_two_meanings,
    parse_number,
)
from fleetfed.shared.data.text.table import explain_missing
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array

MAX_TEXT_CHARS: Final = 101
"""Longer texts are cut: no class name has over 100 characters, and one long text would widen all cells of an array."""


class Column(NamedTuple):
    """Consecutive cells.

    Attributes:
        values: the cells' values, shape (k, ...).
        irregular_rows: the rows whose cell differs from most in shape or type. Their values are placeholders.
    """

    values: Array
    irregular_rows: tuple[int, ...] = ()


Columns = dict[str, Column]


ReadBatches = Callable[[Path, Intake, "RecordRoles | None"], Generator[Columns]]
"""Yields a file's rows. With roles, it yields only their columns, and skips the old rows that do not fit in memory."""


def read(read_batches: ReadBatches, intake: Intake, path: Path, targets: Targets) -> Iterator[Examples]:
    """Yield the usable rows.

    Raises:
        ConfigError: A column is missing or unusable, or the library is not installed.
        OSError, ValueError: The file is corrupt.
    """
    roles = read_roles(read_batches, intake.config, path, targets)
    with closing(read_batches(path, intake, roles)) as batches:
        arranged = filter(None, (roles.arrange(batch, intake) for batch in batches if batch))
        yield from usable_batches((Examples(arrays, None, roles.scalars) for arrays in arranged), intake, targets)


def read_roles(read_batches: ReadBatches, config: DataConfig, path: Path, targets: Targets) -> RecordRoles:
    """Return the roles of the columns in the first batch; raise as `read`."""
    intake = Intake(config, str(path))
    with closing(read_batches(path, intake, None)) as batches:
        for first in filter(None, batches):
            return RecordRoles({name: column.values for name, column in first.items()}, config, targets, str(path))
    intake.check_unusable(0)
    raise ConfigError(f"{path} has no complete rows. Add examples to it")


def read_fingerprints(read_batches: ReadBatches, config: DataConfig, path: Path) -> Fingerprints:
    """Return a fingerprint of each row; raise as `read`."""
    parts = [np.empty(0, dtype=np.uint32)]
    for batch in filter(None, read_batches(path, Intake(config, str(path)), None)):
        parts.append(fingerprints.combine(_fingerprints(column.values) for column in batch.values()))
    return np.concatenate(parts)


def _fingerprints(column: Array) -> Fingerprints:
    # Hash numbers as float64, because the dtype of a column may differ between batches.
    if column.dtype.kind in "biuf":
        return fingerprints.of_rows([column.astype(np.float64)])
    return np.fromiter((zlib.crc32(str(cell).encode()) for cell in column), dtype=np.uint32)


class RecordRoles:
    """Assigns a table's columns to the arrays that an ``.npz`` would have.

    Attributes:
        scalars: The columns that are stacked into the only input, in the model's order. It is empty if each input has
            its own column.
        names: All columns that are used.
        size: The bytes that an example's inputs take; 0 if old rows must be read too, because of their classes.
    """

    def __init__(self, first_batch: dict[str, Array], config: DataConfig, targets: Targets, where: str) -> None:
        self._config = config
        self._where = where
        self._targets = targets
        self._labels, self._passthrough_columns = self._find_targets(first_batch, targets)
        self._inputs = [
            name for name in first_batch if name not in self._labels and name not in self._passthrough_columns
        ]
        if not self._inputs:
            raise ConfigError(f"{where} has no columns other than {first_names(list(first_batch))}")
        self.scalars: tuple[str, ...] = ()
        self._narrow_inputs(first_batch, targets)
        self.names = (*self._inputs, *self._labels, *self._passthrough_columns)
        has_names = len(self._labels) == 1 and (targets.labels_are_classes or targets.card is None)
        weights = [name for name in self._passthrough_columns if name.startswith(config.sample_weight)]
        self._numeric = {*self._inputs, *weights, *(() if has_names or not targets.needed else self._labels)}
        self._marks = DecimalMarks(config.decimal)
        self._first_doubts: dict[str, tuple[str, str]] = {}
        for name in self._inputs:
            if first_batch[name].dtype.hasobject:
                raise self._not_numeric(name)
        if has_classes(targets):
            self.size: int = 0
        elif self.scalars:
            self.size = 4 * len(self.scalars)
        else:
            self.size = sum(_cell_bytes(first_batch[name]) for name in self._inputs)

    def _find_targets(self, first_batch: dict[str, Array], targets: Targets) -> tuple[list[str], list[str]]:
        """Return the label columns, and the columns that keep their names: targets by output, and sample weights."""
        config = self._config
        names = {name_key(name): name for name in first_batch}
        matches = [names.get(name_key(name)) for name in targets.in_order(config.label_columns)]
        has_lists = any(column.ndim > 1 for column in first_batch.values())
        if matches == [None] and config.y in first_batch and (has_lists or len(first_batch) == 2):
            matches = [config.y]
        per_output = []
        if has_lists or targets.is_multi_output:
            per_output = [name for name in first_batch if name.startswith(f"{config.y}_")]
        if targets.needed and None in matches and not per_output:
            missing = config.label_columns[matches.index(None)]
            remedy = "set `label` to the name of the label column"
            raise ConfigError(f"{self._where}: {explain_missing(missing, list(first_batch), remedy)}")
        labels = [name for name in matches if name is not None]
        weights = [name for name in first_batch if f"{name}_".startswith(f"{config.sample_weight}_")]
        passthrough = [name for name in per_output + weights if name not in labels]
        return labels, passthrough

    def _narrow_inputs(self, first_batch: dict[str, Array], targets: Targets) -> None:
        """Keep only the input columns that the model takes, and set `scalars` if they are stacked."""
        config, card = self._config, targets.card
        lists = [name for name in self._inputs if first_batch[name].ndim > 1]
        if card and len(card.inputs) > 1:
            expected = {model_input.name for model_input in card.inputs}
            self._inputs = [name for name in self._inputs if name in expected]
        elif not lists:
            order = choose_inputs(self._inputs, config, targets, self._where)
            self._inputs = [self._inputs[index] for index in order]
            self.scalars = tuple(self._inputs)
        elif config.x in lists:
            self._inputs = [config.x]
        elif card and len(self._inputs) > 1:
            raise ConfigError(
                f"{self._where}: the model takes one input, but the columns are {first_names(self._inputs)}. "
                "Set `x` to the column that holds the input"
            )

    def arrange(self, columns: Columns, intake: Intake) -> dict[str, Array] | None:
        """Return the usable rows of a batch as arrays named as in an ``.npz``; None if there are none."""
        is_valid = np.ones(len(columns[self.names[0]].values), dtype=np.bool_)
        arrays = {name: columns[name].values for name in self.names}
        texts = {name: values.ravel().tolist() for name, values in arrays.items() if values.dtype.kind == "U"}
        for name in self._numeric.intersection(texts):
            self._marks.observe(name, texts[name])
        for name in self.names:
            if name in texts and name in self._numeric:
                arrays[name] = self._parse(name, texts[name], is_valid, intake).reshape(arrays[name].shape)
            elif name in texts:
                self._check_labels(name, texts[name])
            if irregular_rows := list(columns[name].irregular_rows):
                problem = f"the values or lists in column {name!r} are missing or differ in length or type"
                remedy = f"Give them one shape. If the model does not need the column, {ignore_remedy(name)}"
                intake.skip(ConfigError(f"{self._where}: {problem}. {remedy}"), int(is_valid[irregular_rows].sum()))
                is_valid[irregular_rows] = False
        if not is_valid.any():
            return None
        try:
            return self._arrange({name: values[is_valid] for name, values in arrays.items()})
        except (ConfigError, ValueError) as error:
            intake.skip(ConfigError(str(error)), int(is_valid.sum()))
            return None

    def _check_labels(self, name: str, texts: list[str]) -> None:
        try:
            for text in dict.fromkeys(texts):
                self._targets.check_decoded(text)
        except DoubtError as error:
            raise ConfigError(f"{self._where}: column {name!r}: {error}") from None

    def _parse(self, name: str, texts: list[str], is_valid: Array, intake: Intake) -> Array:
        """Return the numbers in a column's texts, and mark the rows that have another text as invalid."""
        numbers = np.zeros(len(texts))
        mark = self._marks.of(name)
        if name not in self._first_doubts and (doubtful := next(filter(has_two_meanings, texts), "")):
            self._first_doubts[name] = doubtful, mark
        doubtful, first_mark = self._first_doubts.get(name, ("", mark))
        if mark != first_mark:
            problem = f"{doubtful!r} was read with the decimal mark {first_mark!r}, but later rows contradict that"
            remedy = 'Set `decimal` to "." or "," (--decimal on the command line)'
            raise ConfigError(f"{self._where}: column {name!r}: {problem}. {remedy}")
        for index, text in enumerate(texts):
            try:
                numbers[index] = parse_number(text if len(text) < MAX_TEXT_CHARS else "too long", mark)
            except DoubtError as error:
                raise ConfigError(f"{self._where}: column {name!r}: {error}") from None
            except ValueError:
                row = index * len(is_valid) // len(texts)
                intake.skip(self._not_numeric(name), int(is_valid[row]))
                is_valid[row] = False
        return numbers

    def _not_numeric(self, name: str) -> ConfigError:
        remedy = f"If it is not a model input, {ignore_remedy(name)}"
        return ConfigError(f"{self._where}: column {name!r} is not numeric. {remedy}")

    def _arrange(self, columns: dict[str, Array]) -> dict[str, Array]:
        inputs = {name: self._numbers(name, columns[name]) for name in self._inputs}
        if self.scalars:
            inputs = {self._config.x: np.stack(list(inputs.values()), axis=1, dtype=np.float32)}
        elif len(inputs) == 1:
            inputs = {self._config.x: inputs[self._inputs[0]]}
        labels = [columns[name] for name in self._labels]
        targets = {}
        if len(labels) > 1:
            targets[self._config.y] = np.stack(labels, axis=1)
        elif labels:
            targets[self._config.y] = labels[0]
        for name in self._passthrough_columns:
            targets[name] = columns[name]
        return inputs | targets

    def _numbers(self, name: str, column: Array) -> Array:
        if column.dtype.kind not in "biuf":
            raise self._not_numeric(name)
        with np.errstate(over="ignore"):
            return column.astype(np.float32) if column.dtype.itemsize > 4 else column


def _cell_bytes(column: Array) -> int:
    """Return the size of one cell once wider numbers have become float32."""
    return int(column[0].size) * min(column.itemsize, 4)


def cut_texts(cell: Any) -> Any:
    """Return a cell whose texts have at most `MAX_TEXT_CHARS`."""
    if isinstance(cell, list):
        return list(map(cut_texts, cell))
    return cell[:MAX_TEXT_CHARS] if isinstance(cell, str) else cell


def stack_cells(cells: list[Any], dtype: Any = None) -> Column:
    """Return cells as one array of their most frequent shape and type. Numbers among texts become texts."""
    if any(isinstance(cell, str) for cell in cells):
        cells = [_as_text(cell) if isinstance(cell, int | float) else cell for cell in cells]
    stacked = _to_array(cells, dtype)
    if stacked.dtype.kind in "biuf":
        return Column(stacked)

    present = {row: _to_array(cell, dtype) for row, cell in enumerate(cells) if cell is not None}
    shape, kind = most_frequent(map(_form_of, present.values()), default=((), "f"))
    regular = {row: cell for row, cell in present.items() if _form_of(cell) == (shape, kind)}
    # A missing number becomes NaN, which statistics count. A missing string becomes empty.
    if shape:
        filler = regular[min(regular)]
    elif kind == "U":
        filler = np.array("")
    else:
        filler = np.array(np.nan)
    values = []
    irregular_rows = []
    for row in range(len(cells)):
        values.append(regular.get(row, filler))
        is_missing_scalar = not shape and row not in present
        if row not in regular and not is_missing_scalar:
            irregular_rows.append(row)
    return Column(np.stack(values), tuple(irregular_rows))


def _as_text(number: float) -> str:
    """Return a text whose point cannot be taken for a thousands separator."""
    return re.sub(r"(\.\d{3})$", r"\g<1>0", str(number))


def _to_array(value: Any, dtype: Any) -> Array:
    with suppress(ValueError, TypeError):
        return np.array(value, dtype)
    return np.array(None)


def _form_of(cell: Array) -> tuple[tuple[int, ...], str]:
    """Return a cell's shape and the kind of its dtype. All numbers count as floats."""
    if cell.dtype.kind in "biu":
        return cell.shape, "f"
    return cell.shape, cell.dtype.kind
