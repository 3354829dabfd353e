"""Convert replies to the plain tables that the wire, ``--json`` and the dashboard use."""

from __future__ import annotations

import dataclasses
from enum import Enum
from typing import Any

from fleetfed.shared.schema import OTHER_KEYS_METADATA

Table = dict[str, Any]
"""Plain values by name, for data whose keys are not known in advance."""


class Reply:
    """The base of the dataclasses in replies. A field is left out of the table while it has its default value."""


def to_table(record: Any) -> Table:
    """Return a dataclass as a table with sorted keys; `schema.build` is the inverse."""
    table: Table = {}
    for field in dataclasses.fields(record):
        value = getattr(record, field.name)
        if field.metadata == OTHER_KEYS_METADATA:
            table = value | table
        elif not isinstance(record, Reply) or value != _default(field):
            table[field.name] = value
    return {name: _to_plain(table[name]) for name in sorted(table)}


def _default(field: dataclasses.Field[Any]) -> Any:
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()


def _to_plain(value: Any) -> Any:
    # Most values are plain already, so return them before the slow checks below.
    if type(value) in (int, float, str, bool):
        return value
    if dataclasses.is_dataclass(value):
        return to_table(value)
    if isinstance(value, tuple | list):
        return [_to_plain(item) for item in value]
    if isinstance(value, dict):
        return {key: _to_plain(item) for key, item in value.items()}
    return value.value if isinstance(value, Enum) else value
