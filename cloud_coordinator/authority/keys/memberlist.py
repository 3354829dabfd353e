"""Read lists of new members from spreadsheets, for ``fleetfed keys issue --csv``."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from fleetfed.cloud_coordinator.authority.keys.keyring import NewMember
from fleetfed.shared import config
from fleetfed.shared.data.text_table import TextTable, open_text
from fleetfed.shared.errors import ConfigError

MEMBER_COLUMNS: Final = ("id", "role", "site", "upstream", "owner", "days", "hosts")


def read_members(path: Path, defaults: dict[str, object]) -> list[NewMember]:
    """Read one member per line of a CSV table.

    Args:
        path: the table. Its first line names columns from `MEMBER_COLUMNS`, and must include ``id``.
        defaults: values for missing columns and empty cells.

    Raises:
        ConfigError: the table cannot be read, or a line is invalid or a duplicate. The message names the line and the
            remedy. A list is accepted in full or not at all.
    """
    try:
        with path.open("rb") as file, open_text(file) as text:
            return _parse_members(TextTable(str(path), text, key="id"), defaults)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror or error}") from error


def _parse_members(table: TextTable, defaults: dict[str, object]) -> list[NewMember]:
    names = [name.lower() for name in table.names]
    for name in filter(None, names):
        if name not in MEMBER_COLUMNS:
            raise ConfigError(f"{table.where}: unknown column {name!r}; valid columns are {', '.join(MEMBER_COLUMNS)}")
        if names.count(name) > 1:
            raise ConfigError(f"{table.where}: two columns are named {name!r}; rename or remove one")
    members: list[NewMember] = []
    lines: dict[str, int] = {}
    for line, cells in table.rows():
        values: dict[str, Any] = {name: cell.strip() for name, cell in zip(names, cells, strict=True) if cell.strip()}
        if "" in values:
            raise table.error(line, f"{values['']!r} is in a column without a name; name the column in the header row")
        if "role" in values:
            values["role"] = values["role"].lower()
        if "days" in values:
            days = values["days"].removesuffix(".0")
            if not days.isdecimal():
                raise table.error(line, f"{values['days']!r} is not a valid number of days", names.index("days"))
            values["days"] = int(days)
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
    # `TextTable` skips an incomplete last line and only adds a note. That would lose a member, so raise an error.
    if table.notes:
        raise ConfigError(f"{table.where}: {table.notes[0]}; fix that line")
    if not members:
        raise ConfigError(f"{table.where} lists no members; add one per line below the header")
    return members
