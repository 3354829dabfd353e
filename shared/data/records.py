"""Read examples from Parquet and JSON Lines files: tables whose cells are numbers, strings or nested lists.

PyArrow reads Parquet. It is optional, so it is imported at its first use.
"""

from __future__ import annotations

import itertools
import json
import re
import zlib
from collections.abc import Generator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import numpy as np

from fleetfed.shared.data import files, fingerprints, functions
from fleetfed.shared.data.columns import in_model_order
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.files import Content
from fleetfed.shared.data.fingerprints import Fingerprints
from fleetfed.shared.data.targets import Targets
from fleetfed.shared.data.text_table import MAX_LINE, first_names, open_text
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import BLOCK_VALUES, Array
from fleetfed.shared.system import extras

_PARQUET: Final = b"PAR1\x15"
_JSON_LINES: Final = re.compile(rb'(\xef\xbb\xbf)?\s*\{ *"')
_PANDAS_INDEX: Final = re.compile(r"__index_level_\d+__")
_PARQUET_ROWS: Final = 256

_Columns = dict[str, Array]
"""Consecutive rows: for each column an array of shape (k, ...)."""


def is_records(path: Path) -> bool:
    """Return whether a path is a Parquet or JSON Lines file."""
    head = _head(path) if path.is_file() else b""
    return head.startswith(_PARQUET) or _JSON_LINES.match(head) is not None


def read(config: DataConfig, path: Path, targets: Targets) -> Content:
    """Read all rows.

    Raises:
        ConfigError: A column is missing or unusable, or the library is not installed.
        OSError, ValueError: The file is corrupt.
    """
    notes: list[str] = []
    with closing(_batches(path, config.ignore, notes)) as batches:
        first = next(batches, None)
        if first is None:
            raise ConfigError(f"{path} has no complete rows. Add examples to it")
        layout = _Layout(first, config, targets, str(path))
        content = functions.join(map(layout.arrange, itertools.chain([first], batches)), config, targets, str(path))
    return content._replace(notes=tuple(notes), columns=layout.scalars)


def read_columns(config: DataConfig, path: Path, targets: Targets) -> tuple[str, ...]:
    """Return the names of the input columns if each holds one number, and else nothing; raise as `read`."""
    with closing(_batches(path, config.ignore, [])) as batches:
        return next((_Layout(first, config, targets, str(path)).scalars for first in batches), ())


def read_fingerprints(path: Path, ignore: tuple[str, ...]) -> Fingerprints:
    """Return a fingerprint of each row; raise as `read`."""
    found = [fingerprints.combine(map(_fingerprints, columns.values())) for columns in _batches(path, ignore, [])]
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
    """

    def __init__(self, first: _Columns, config: DataConfig, targets: Targets, where: str) -> None:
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

    def arrange(self, columns: _Columns) -> dict[str, Array]:
        """Return a batch by the names of an ``.npz``."""
        if missing := [name for name in (*self._inputs, *self._labels, *self._named) if name not in columns]:
            raise ConfigError(f"{self._where}: some rows have no {missing[0]!r}. Give all rows the same keys")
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


def _head(path: Path) -> bytes:
    with files.unpacked(path) as file:
        return file.read(64)


def _batches(path: Path, ignore: tuple[str, ...], notes: list[str]) -> Generator[_Columns]:
    ignored = {name.casefold() for name in ignore}
    if _head(path).startswith(_PARQUET):
        yield from _parquet(path, ignored)
        return
    rows: list[dict[str, Any]] = []
    size = 0
    for row, characters in _json_rows(path, notes):
        rows.append({name: value for name, value in row.items() if name.casefold() not in ignored})
        size += characters
        if size > BLOCK_VALUES:
            yield _json_columns(rows, path)
            rows, size = [], 0
    if rows:
        yield _json_columns(rows, path)


def _json_rows(path: Path, notes: list[str]) -> Iterator[tuple[dict[str, Any], int]]:
    """Yield each line's object and length."""
    with files.unpacked(path) as file, open_text(file) as text:
        for number, line in enumerate(iter(lambda: text.readline(MAX_LINE), ""), start=1):
            if not line.strip():
                continue
            try:
                row = json.loads(line)
            except ValueError:
                row = None
            if isinstance(row, dict):
                yield row, len(line)
            elif not line.endswith("\n") and len(line) < MAX_LINE:
                notes.append(f"line {number} is incomplete and was skipped")
            else:
                raise ConfigError(f"{path}: line {number} is not a JSON object. Write one example on each line")


def _json_columns(rows: list[dict[str, Any]], path: Path) -> _Columns:
    columns = {}
    for name in dict.fromkeys(key for row in rows for key in row):
        cells = [row.get(name) for row in rows]
        # A missing number becomes NaN, and a missing string becomes empty. Later checks name the example.
        absent = "" if any(isinstance(cell, str) for cell in cells) else np.nan
        try:
            columns[name] = np.array([absent if cell is None else cell for cell in cells])
        except ValueError as error:
            raise _ragged(path, name) from error
    return columns


def _parquet(path: Path, ignored: set[str]) -> Iterator[_Columns]:
    extras.require("parquet", "pyarrow", purpose=f"the Parquet file {path}")
    from pyarrow import parquet

    with parquet.ParquetFile(path) as file:
        names = file.schema_arrow.names
        names = [name for name in names if name.casefold() not in ignored and not _PANDAS_INDEX.fullmatch(name)]
        for batch in file.iter_batches(_PARQUET_ROWS, columns=names, use_threads=False):
            yield {name: _parquet_column(batch.column(name), path, name) for name in names}


def _parquet_column(column: Any, path: Path, name: str) -> Array:
    """Return an Arrow array in its own dtype, with an axis for each level of lists."""
    import pyarrow
    from pyarrow import types

    shape = [len(column)]
    while types.is_list(column.type) or types.is_large_list(column.type) or types.is_fixed_size_list(column.type):
        lengths = column.value_lengths().unique().to_pylist()
        if len(lengths) != 1 or not lengths[0]:
            raise _ragged(path, name)
        shape.append(lengths[0])
        column = column.flatten()
    if types.is_dictionary(column.type):
        column = column.dictionary_decode()
    if column.type in (pyarrow.string(), pyarrow.large_string()):
        return np.array(column.fill_null("").to_pylist()).reshape(shape)
    return np.reshape(column.to_numpy(zero_copy_only=False), shape)


def _ragged(path: Path, name: str) -> ConfigError:
    remedy = f"Pad them to one shape. If the model does not need the column, set ignore = [{name!r}]"
    return ConfigError(f"{path}: the lists in column {name!r} are missing or differ in length. {remedy}")
