"""Read examples from JSON Lines, with one object on each line."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats import records
from fleetfed.shared.data.formats.records import MAX_TEXT_CHARS, Columns, RecordRoles, cut_texts, stack_cells
from fleetfed.shared.data.intake import MAX_UNUSABLE_EXAMPLE_FRACTION, Intake
from fleetfed.shared.data.names import name_key
from fleetfed.shared.data.splitting.fingerprints import Fingerprints
from fleetfed.shared.data.text.lines import (
    count_lines,
    number_lines,
    read_blocks,
    read_start,
)
from fleetfed.shared.data.text.numbers import (
    MAX_NESTING_DEPTH,
    parse_json,
)
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import BLOCK_VALUES

SUFFIXES: Final = (".jsonl", ".ndjson", ".json")
_JSON_LINES_PATTERN: Final = re.compile(r'\s*\{ *"')
_MIN_BATCH_ROWS: Final = 8
"""A batch needs enough rows that a bad one is in the minority."""
_HEAD_CHARACTERS: Final = 512


def matches(path: Path, config: DataConfig, targets: Targets) -> bool:
    """Return whether a path is such a file."""
    return path.is_file() and is_json_lines(path, config.encoding)


def is_json_lines(path: Path, encoding: str) -> bool:
    """Return whether a file is meant to hold JSON Lines."""
    head = read_start(path, encoding, _HEAD_CHARACTERS)
    # If the first line is corrupt, only the name identifies the format.
    by_name = bool(head) and not {".jsonl", ".ndjson"}.isdisjoint(path.suffixes)
    return by_name or _JSON_LINES_PATTERN.match(head) is not None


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
    encoding = intake.config.encoding
    start = intake.surplus(count_lines(read_blocks(path, encoding)), roles.size) if roles and roles.size else 0
    rows = []
    characters = 0
    with closing(read_blocks(path, encoding)) as blocks:
        for number, line in itertools.islice(number_lines(blocks), start, None):
            try:
                rows.append(_json_row(line))
                characters += len(line)
            except ValueError as error:
                if line.endswith("\n"):
                    intake.skip(ConfigError(f"{path}: line {number} {error}. Write one example on each line"))
                else:
                    intake.notes.append(f"line {number} is incomplete and was skipped")
            if characters > BLOCK_VALUES and len(rows) >= _MIN_BATCH_ROWS:
                yield _json_columns(rows, ignored, roles)
                rows = []
                characters = 0
    yield _json_columns(rows, ignored, roles)


def _json_row(line: str) -> dict[str, Any]:
    row = None
    with suppress(ValueError):
        row = parse_json(line)
    if not isinstance(row, dict):
        raise ValueError(f"is not a JSON object, or is nested more than {MAX_NESTING_DEPTH} levels deep")
    if '\\"' in line or max(map(len, line.split('"')[1::2]), default=0) > MAX_TEXT_CHARS:
        return {name: cut_texts(cell) for name, cell in row.items()}
    return row


def _json_columns(rows: list[dict[str, Any]], ignored: set[str], roles: RecordRoles | None) -> Columns:
    """Return the roles's columns, or else those that are not ignored and that more than a few rows have."""
    if roles:
        names = list(roles.names) if rows else []
    else:
        counts = Counter(itertools.chain.from_iterable(rows))
        common = (name for name, count in counts.items() if count > MAX_UNUSABLE_EXAMPLE_FRACTION * len(rows))
        names = [name for name in common if name_key(name) not in ignored]
    columns = {name: stack_cells([row.get(name) for row in rows]) for name in names}
    # A key that no row has is not a number that is missing.
    lost = [name for name in names if not any(name in row for row in rows)]
    return columns | {name: columns[name]._replace(irregular_rows=tuple(range(len(rows)))) for name in lost}
