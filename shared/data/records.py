"""Read examples from Parquet and JSON Lines files: tables whose cells are numbers, strings or nested lists.

PyArrow reads Parquet. It is optional, so it is imported at its first use.
"""

from __future__ import annotations

import itertools
import json
import re
import zlib
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from fleetfed.shared.data import files, fingerprints, functions
from fleetfed.shared.data.columns import in_model_order
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.files import Content
from fleetfed.shared.data.fingerprints import Fingerprints
from fleetfed.shared.data.intake import MOST_UNUSABLE, Intake, usual
from fleetfed.shared.data.targets import Targets
from fleetfed.shared.data.text_table import first_names, read_lines
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import BLOCK_VALUES, Array
from fleetfed.shared.system import extras

_PARQUET: Final = b"PAR1\x15", b"PAR1\0"
_JSON_LINES: Final = re.compile(rb'(\xef\xbb\xbf)?\s*\{ *"')
_PANDAS_INDEX: Final = re.compile(r"__index_level_\d+__")
_PARQUET_ROWS: Final = 256
_FEWEST_ROWS: Final = 8
"""Lines in a batch, so that a bad one is in the minority."""


class _Column(NamedTuple):
    """Consecutive cells.

    Attributes:
        values: shape (k, ...).
        odd: the rows whose cell has another shape or type than most. Their values mean nothing.
        is_stray: whether only a few rows have this key.
    """

    values: Array
    odd: tuple[int, ...] = ()
    is_stray: bool = False


_Columns = dict[str, _Column]


def is_records(path: Path) -> bool:
    """Return whether a path is a Parquet or JSON Lines file."""
    head = files.head_of(path) if path.is_file() else b""
    # Only the name is left if the first line is corrupt.
    by_name = bool(head) and not {".jsonl", ".ndjson"}.isdisjoint(path.suffixes)
    return by_name or head.startswith(_PARQUET) or _JSON_LINES.match(head) is not None


def read(intake: Intake, path: Path, targets: Targets) -> Content:
    """Read the newest rows.

    Raises:
        ConfigError: A column is missing or unusable, or the library is not installed.
        OSError, ValueError: The file is corrupt.
    """
    layout = _read_layout(intake.config, path, targets)
    with closing(_batches(path, intake, layout.size)) as batches:
        arranged = filter(None, (layout.arrange(each, intake) for each in batches))
        return functions.join(arranged, intake, targets)._replace(columns=layout.scalars)


def read_columns(config: DataConfig, path: Path, targets: Targets) -> tuple[str, ...]:
    """Return the names of the input columns if each holds one number, and else nothing; raise as `read`."""
    return _read_layout(config, path, targets).scalars


def _read_layout(config: DataConfig, path: Path, targets: Targets) -> _Layout:
    intake = Intake(config, str(path))
    with closing(_batches(path, intake)) as batches:
        for first in batches:
            return _Layout(_common(first), config, targets, str(path))
    intake.judge(0)
    raise ConfigError(f"{path} has no complete rows. Add examples to it")


def _common(columns: _Columns) -> dict[str, Array]:
    return {name: each.values for name, each in columns.items() if not each.is_stray}


def read_fingerprints(config: DataConfig, path: Path) -> Fingerprints:
    """Return a fingerprint of each row; raise as `read`."""
    batches = map(_common, _batches(path, Intake(config, str(path))))
    found = [fingerprints.combine(map(_fingerprints, columns.values())) for columns in batches]
    return np.concatenate([np.empty(0, dtype=np.uint32), *found])


def _fingerprints(column: Array) -> Fingerprints:
    # The dtype of a column may differ between batches.
    if column.dtype.kind in "biuf":
        return fingerprints.of_rows([column.astype(np.float64)])
    return np.fromiter((zlib.crc32(str(cell).encode()) for cell in column), dtype=np.uint32)


class _Layout:
    """Assigns a table's columns to the arrays that an ``.npz`` would have.

    Attributes:
        scalars: The columns that are stacked into the only input, in the model's order. It is empty if each input has
            its own column.
        size: The bytes that an example's inputs take.
    """

    def __init__(self, first: dict[str, Array], config: DataConfig, targets: Targets, where: str) -> None:
        self._config, self._where, card = config, where, targets.card
        names = {name.casefold(): name for name in first}
        labels = [names.get(name.casefold()) for name in targets.in_order(config.label_columns)]
        has_lists = any(column.ndim > 1 for column in first.values())
        if labels == [None] and config.y in first and (has_lists or len(first) == 2):
            labels = [config.y]
        self._labels = [name for name in labels if name is not None]
        per_output = [name for name in first if name.startswith(f"{config.y}_") and (has_lists or targets.several)]
        weights = [name for name in first if f"{name}_".startswith(f"{config.sample_weight}_")]
        self._named = [name for name in (*per_output, *weights) if name not in self._labels]
        if targets.needed and None in labels and not per_output:
            raise ConfigError(
                f"{where}: there is no column {config.label_columns[labels.index(None)]!r} (found "
                f"{first_names(list(first))}); set `label` to the name of the label column"
            )
        self._inputs = [name for name in first if name not in (*self._labels, *self._named)]
        self.scalars: tuple[str, ...] = ()
        lists = [name for name in self._inputs if first[name].ndim > 1]
        if not self._inputs:
            raise ConfigError(f"{where} has no columns other than {first_names(list(first))}")
        if card and len(card.inputs) > 1:
            self._inputs = [name for name in self._inputs if name in {each.name for each in card.inputs}]
        elif not lists:
            order = in_model_order(self._inputs, card, where, processed=bool(config.processing))
            self._inputs = [self._inputs[index] for index in order]
            self.scalars = tuple(self._inputs)
        elif len(self._inputs) > 1 and (card or config.x in lists):
            if config.x not in lists:
                raise ConfigError(
                    f"{where}: the model takes one input, but the columns are {first_names(self._inputs)}. Set `x` to "
                    "the column that holds the input"
                )
            self._inputs = [config.x]
        self.size = 4 * len(self.scalars) or sum(first[n][0].size * min(first[n].itemsize, 4) for n in self._inputs)

    def arrange(self, columns: _Columns, intake: Intake) -> dict[str, Array] | None:
        """Return the usable rows of a batch by the names of an ``.npz``; None if there are none."""
        names = (*self._inputs, *self._labels, *self._named)
        good = np.ones(len(next(iter(columns.values())).values), dtype=np.bool_)
        for name in names:
            if odd := list(columns[name].odd if name in columns else range(len(good))):
                found = f"the values or lists in column {name!r} are missing or differ in length or type"
                remedy = f"Give them one shape. If the model does not need the column, set ignore = [{name!r}]"
                intake.skip(ConfigError(f"{self._where}: {found}. {remedy}"), int(good[odd].sum()))
                good[odd] = False
        try:
            return self._arrange({name: columns[name].values[good] for name in names}) if good.any() else None
        except (ConfigError, ValueError) as error:
            intake.skip(ConfigError(str(error)), int(good.sum()))
            return None

    def _arrange(self, columns: dict[str, Array]) -> dict[str, Array]:
        inputs = {name: self._numbers(name, columns[name]) for name in self._inputs}
        if self.scalars:
            inputs = {self._config.x: np.stack(list(inputs.values()), axis=1, dtype=np.float32)}
        elif len(inputs) == 1:
            inputs = {self._config.x: inputs[self._inputs[0]]}
        labels = [columns[name] for name in self._labels]
        targets = {self._config.y: np.stack(labels, axis=1) if len(labels) > 1 else labels[0]} if labels else {}
        return inputs | targets | {name: columns[name] for name in self._named}

    def _numbers(self, name: str, column: Array) -> Array:
        if column.dtype.kind not in "biuf":
            raise ConfigError(
                f"{self._where}: column {name!r} is not numeric. If it is not a model input, set ignore = [{name!r}]"
            )
        with np.errstate(over="ignore"):
            return column.astype(np.float32) if column.dtype.itemsize > 4 else column


def _batches(path: Path, intake: Intake, size: int = 0) -> Generator[_Columns]:
    """Yield the rows. With the ``size`` of an example, pass over those that are too old to fit into the memory."""
    ignored = {name.casefold() for name in intake.config.ignore}
    reader = _parquet if files.head_of(path).startswith(_PARQUET) else _json
    yield from filter(None, reader(path, ignored, intake, size))


def _json(path: Path, ignored: set[str], intake: Intake, size: int) -> Iterator[_Columns]:
    start = intake.surplus(files.count_lines(path), size) if size else 0
    rows, characters = [], 0
    with files.text_of(path) as text:
        for number, line in itertools.islice(read_lines(text), start, None):
            try:
                row = json.loads(line)
            except (ValueError, RecursionError):
                row = None
            if isinstance(row, dict):
                rows.append(row)
                characters += len(line)
            elif line.endswith("\n"):
                intake.skip(ConfigError(f"{path}: line {number} is not a JSON object. Write one example on each line"))
            else:
                intake.notes.append(f"line {number} is incomplete and was skipped")
            if characters > BLOCK_VALUES and len(rows) >= _FEWEST_ROWS:
                yield _json_columns(rows, ignored)
                rows, characters = [], 0
    yield _json_columns(rows, ignored)


def _json_columns(rows: list[dict[str, Any]], ignored: set[str]) -> _Columns:
    return {
        name: _stack([row.get(name) for row in rows])._replace(is_stray=count <= MOST_UNUSABLE * len(rows))
        for name, count in Counter(key for row in rows for key in row).items()
        if name.casefold() not in ignored
    }


def _stack(cells: list[Any], dtype: Any = None) -> _Column:
    """Return cells as one array of their usual shape and type."""

    def convert(cell: Any) -> Array:
        with suppress(ValueError, TypeError):
            return np.array(cell, dtype)
        return np.array(None)

    def form(cell: Array) -> tuple[tuple[int, ...], str]:
        return cell.shape, "f" if cell.dtype.kind in "biu" else cell.dtype.kind

    # No class name is longer, and one long text would widen all cells.
    cells = [cell[:101] if isinstance(cell, str) else cell for cell in cells]
    if form(whole := convert(cells))[1] == "f":
        return _Column(whole)
    given = {row: convert(cell) for row, cell in enumerate(cells) if cell is not None}
    shape, kind = usual(map(form, given.values()), ((), "f"))
    good = {row: cell for row, cell in given.items() if form(cell) == (shape, kind)}
    # A missing number becomes NaN, which statistics count. A missing string becomes empty.
    absent = next(iter(good.values())) if shape else np.array("" if kind == "U" else np.nan)
    odd = tuple(row for row in range(len(cells)) if row not in good and (shape or row in given))
    return _Column(np.stack([good.get(row, absent) for row in range(len(cells))]), odd)


def _parquet(path: Path, ignored: set[str], intake: Intake, size: int) -> Iterator[_Columns]:
    extras.require("parquet", "pyarrow", purpose=f"the Parquet file {path}")
    from pyarrow import parquet

    # Without a buffer, a whole row group is read at once.
    with parquet.ParquetFile(path, buffer_size=1 << 16, pre_buffer=False) as file:
        names = file.schema_arrow.names
        names = [name for name in names if name.casefold() not in ignored and not _PANDAS_INDEX.fullmatch(name)]
        start, end = intake.surplus(file.metadata.num_rows, size) if size else 0, 0
        for group in range(file.num_row_groups):
            at, end = end, end + file.metadata.row_group(group).num_rows
            try:
                for batch in file.iter_batches(_PARQUET_ROWS, [group], names, use_threads=False) if end > start else ():
                    if at + len(batch) > start:
                        yield {name: _parquet_column(batch.column(name)) for name in names}
                    at += len(batch)
            except (OSError, ValueError) as error:
                message = f"{path}: row group {group + 1} is corrupt: {str(error).strip()!r}. Write the file again"
                intake.skip(ConfigError(message), end - max(at, start))


def _parquet_column(cells: Any) -> _Column:
    """Return an Arrow array in its own dtype, with an axis for each level of lists."""
    import pyarrow
    from pyarrow import types

    column, shape = cells, [len(cells)]
    while types.is_list(column.type) or types.is_large_list(column.type) or types.is_fixed_size_list(column.type):
        lengths = column.value_lengths().unique().to_pylist()
        shape.append(lengths[0] if len(lengths) == 1 else 0)
        column = column.flatten()
    if types.is_dictionary(column.type):
        column = column.dictionary_decode()
    if types.is_decimal(column.type) or (types.is_boolean(column.type) and column.null_count):
        column = column.cast(pyarrow.float64())
    if not all(shape) or (len(shape) > 1 and column.null_count):
        return _stack(cells.to_pylist(), column.drop_null().to_numpy(zero_copy_only=False).dtype)
    if column.type in (pyarrow.string(), pyarrow.large_string()):
        texts = column.fill_null("").cast(pyarrow.large_binary()).to_pylist()
        return _Column(np.array([each.decode(errors="replace") for each in texts]).reshape(shape))
    return _Column(np.reshape(column.to_numpy(zero_copy_only=False), shape))
