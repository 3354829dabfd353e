"""Read lists of new members from spreadsheets, for ``fleetfed keys issue --csv``."""

from __future__ import annotations

import zlib
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from fleetfed.cloud_coordinator.authority.keys.keyring import NewMember
from fleetfed.shared import config
from fleetfed.shared.data.config import DEFAULT_ENCODING, find_encoding
from fleetfed.shared.data.names import name_key
from fleetfed.shared.data.text.lines import UNDECODABLE, explain_undecodable, read_blocks
from fleetfed.shared.data.text.numbers import is_gap, parse_number
from fleetfed.shared.data.text.table import TextTable
from fleetfed.shared.errors import ConfigError

MEMBER_COLUMNS: Final = ("id", "role", "site", "upstream", "owner", "days", "hosts")


def read_members(path: Path, defaults: dict[str, object], encoding: str = DEFAULT_ENCODING) -> list[NewMember]:
    """Read one member per line of a CSV table.

    Args:
        path: the table. Its header names columns from `MEMBER_COLUMNS`, and must include ``id``.
        defaults: values for missing columns and empty cells.
        encoding: the table's encoding, unless it has a byte order mark.

    Raises:
        ConfigError: the table cannot be read, or a line is invalid or a duplicate. The message names the line and the
            remedy. A list is accepted in full or not at all.
    """
    find_encoding(encoding)
    try:
        with closing(read_blocks(path, encoding)) as blocks:
            return _parse_members(TextTable(str(path), blocks, key="id"), defaults)
    except zlib.error as error:
        raise ConfigError(f"{path} is corrupt: {error}") from error
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror or error}") from error


def _parse_members(table: TextTable, defaults: dict[str, object]) -> list[NewMember]:
    names = list(map(name_key, table.names))
    for name in filter(None, names):
        if name not in MEMBER_COLUMNS:
            raise ConfigError(f"{table.where}: unknown column {name!r}; valid columns are {', '.join(MEMBER_COLUMNS)}")
        if names.count(name) > 1:
            raise ConfigError(f"{table.where}: two columns are named {name!r}; rename or remove one")
    members: list[NewMember] = []
    lines: dict[str, int] = {}
    for line, cells in table.rows():
        values: dict[str, Any] = {name: cell.strip() for name, cell in zip(names, cells, strict=True) if cell.strip()}
        for name, value in values.items():
            if UNDECODABLE in value:
                raise table.error(line, explain_undecodable(value), names.index(name))
        if "" in values:
            raise table.error(line, f"{values['']!r} is in a column without a name; name the column in the header row")
        if "role" in values:
            values["role"] = values["role"].lower()
        if not is_gap(days := values.pop("days", "")):
            values["days"] = _parse_days(days)
            if not values["days"]:
                raise table.error(line, f"{days!r} is not a valid number of days", names.index("days"))
        if "hosts" in values:
            values["hosts"] = values["hosts"].split()
        if "id" not in values:
            raise table.error(line, "the ID is missing; fill it in, or remove the line")
        try:
            member = config.build(NewMember, {**defaults, **values}, where=f"{table.where}: line {line}")
            member.check()
        except ConfigError as error:
            location = f"{table.where}: line {line}"
            raise ConfigError(str(error) if str(error).startswith(location) else f"{location}: {error}") from error
        if member.id in lines:
            raise table.error(
                line, f"{member.id} already appears on line {lines[member.id]}; change or remove one of the two lines"
            )
        lines[member.id] = line
        members.append(member)
    # `TextTable` only notes an incomplete last line, or a row above the header. That would lose a member.
    if table.notes:
        raise ConfigError(f"{table.where}: {table.notes[0]}; fix that line")
    if not members:
        raise ConfigError(f"{table.where} lists no members; add one per line below the header")
    return members


def _parse_days(cell: str) -> int:
    """Return a whole number of days, or 0 if the cell has none."""
    with suppress(ValueError):
        days = parse_number(cell, "")
        if days > 0 and days.is_integer():
            return int(days)
    return 0
