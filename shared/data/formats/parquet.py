"""Read examples from a Parquet file. PyArrow is optional, so it is imported at its first use."""

from __future__ import annotations

import re
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import records
from fleetfed.shared.data.formats.csv_rows import ignore_remedy
from fleetfed.shared.data.formats.records import MAX_TEXT_CHARS, Column, Columns, RecordRoles, cut_texts, stack_cells
from fleetfed.shared.data.intake import MIB, Intake
from fleetfed.shared.data.names import name_key
from fleetfed.shared.data.splitting.fingerprints import Fingerprints
from fleetfed.shared.data.text.gzip_log import head_of
from fleetfed.shared.data.text.numbers import (
    MAX_NESTING_DEPTH,
)
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import extras

SUFFIXES: Final = (".parquet",)
_PARQUET_MAGICS: Final = b"PAR1\x15", b"PAR1\0"
_PANDAS_INDEX_PATTERN: Final = re.compile(r"__index_level_\d+__")
_PARQUET_BATCH_ROWS: Final = 256


def matches(path: Path, config: DataConfig, targets: Targets) -> bool:
    """Return whether a path is such a file."""
    return path.is_file() and head_of(path).startswith(_PARQUET_MAGICS)


def read(intake: Intake, path: Path, targets: Targets) -> Iterator[Examples]:
    """Yield the rows. Raise as `records.read`."""
    return records.read(_batches, intake, path, targets)


def read_columns(config: DataConfig, path: Path, targets: Targets) -> tuple[str, ...]:
    """Return the names of the input columns if each holds one number, and else nothing."""
    return records.read_roles(_batches, config, path, targets).scalars


def read_fingerprints(config: DataConfig, path: Path) -> Fingerprints:
    """Return a fingerprint of each row."""
    return records.read_fingerprints(_batches, config, path)


def _batches(path: Path, intake: Intake, roles: RecordRoles | None) -> Generator[Columns]:
    ignored = set(map(name_key, intake.config.ignore))
    extras.require("parquet", "pyarrow", purpose=f"the Parquet file {path}")
    from pyarrow import parquet

    # Without a buffer, a whole row group is read at once.
    with parquet.ParquetFile(path, buffer_size=1 << 16, pre_buffer=False) as file:
        names = file.schema_arrow.names
        names = [name for name in names if name_key(name) not in ignored and not _PANDAS_INDEX_PATTERN.fullmatch(name)]
        names = list(roles.names) if roles else names
        for column in file.schema:
            if column.max_repetition_level >= MAX_NESTING_DEPTH and column.path.partition(".")[0] in names:
                problem = (
                    f"column {column.path.partition('.')[0]!r} is nested more than {MAX_NESTING_DEPTH} levels deep"
                )
                raise ConfigError(f"{path}: {problem}. Flatten it, or add it to `ignore`")
        start = intake.surplus(file.metadata.num_rows, roles.size) if roles and roles.size else 0
        end = 0
        for group in range(file.num_row_groups):
            row = end
            end += file.metadata.row_group(group).num_rows
            if end <= start:
                continue
            try:
                _check_texts(file.metadata.row_group(group), names, intake.config)
                for batch in file.iter_batches(_PARQUET_BATCH_ROWS, [group], names, use_threads=False):
                    if row + len(batch) > start:
                        yield {name: _parquet_column(batch.column(name)) for name in names}
                    row += len(batch)
            except ConfigError as error:
                intake.skip(ConfigError(f"{path}: row group {group + 1}: {error}"), end - max(row, start))
            except (OSError, ValueError) as error:
                message = f"{path}: row group {group + 1} is corrupt: {str(error).strip()!r}. Write the file again"
                intake.skip(ConfigError(message), end - max(row, start))


def _check_texts(group: Any, names: list[str], config: DataConfig) -> None:
    """Raise `ConfigError` if a row group's header shows texts that could not be unpacked within the memory limit."""
    for column in map(group.column, range(group.num_columns)):
        name = column.path_in_schema.partition(".")[0]
        is_large = column.total_uncompressed_size > config.max_mib * MIB // 8
        if is_large and column.physical_type == "BYTE_ARRAY" and name in names:
            problem = f"the texts of column {name!r} take over an eighth of data.max_mib"
            raise ConfigError(f"{problem}. Remove the long texts, or {ignore_remedy(name)}")


def _parquet_column(cells: Any) -> Column:
    """Return an Arrow array in its own dtype, with an axis for each level of lists."""
    import pyarrow
    from pyarrow import types

    column = cells
    shape = [len(cells)]
    while types.is_list(column.type) or types.is_large_list(column.type) or types.is_fixed_size_list(column.type):
        lengths = column.value_lengths().unique().to_pylist()
        shape.append(lengths[0] if len(lengths) == 1 else 0)
        column = column.flatten()
    if types.is_dictionary(column.type):
        column = column.dictionary_decode()
    if types.is_decimal(column.type) or (types.is_boolean(column.type) and column.null_count):
        column = column.cast(pyarrow.float64())
    if not all(shape) or (len(shape) > 1 and column.null_count):
        return stack_cells(cut_texts(cells.to_pylist()), column.drop_null().to_numpy(zero_copy_only=False).dtype)
    if column.type in (pyarrow.string(), pyarrow.large_string()):
        texts = (text.as_py() or b"" for text in column.cast(pyarrow.large_binary()))
        return Column(np.array([text.decode(errors="replace")[:MAX_TEXT_CHARS] for text in texts]).reshape(shape))
    return Column(np.reshape(column.to_numpy(zero_copy_only=False), shape))
