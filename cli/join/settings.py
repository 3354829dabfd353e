"""Combine an invitation's settings with the user's, and write them as TOML, for which devices have no library."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Iterable
from typing import Any

from fleetfed.shared.errors import ConfigError

Table = dict[str, Any]


def merged(base: Table, changes: Table) -> Table:
    """Return ``base`` with ``changes``. Nested tables are merged key by key."""
    # The settings of one aggregation mode are invalid in the other.
    if changes.get("mode") == "plain" != base.get("mode"):
        return changes
    nested = (key for key, value in changes.items() if isinstance(value, dict) and isinstance(base.get(key), dict))
    return base | changes | {key: merged(base[key], changes[key]) for key in nested}


def parse_assignments(assignments: Iterable[str]) -> Table:
    """Return the table for texts such as ``device.data.scale=0.5``. A value that is not TOML is a string.

    Raises:
        ConfigError: A text has another form.
    """
    table: Table = {}
    for text in assignments:
        key, equals, given = text.partition("=")
        if not equals or "." not in key:
            raise ConfigError(f"--set {text}: expected SERVICE.SETTING=VALUE, such as device.data.scale=0.5")
        try:
            value = tomllib.loads(f"value = {given}")["value"]
        except tomllib.TOMLDecodeError:
            value = given
        for name in reversed(key.strip().split(".")):
            value = {name: value}
        table = merged(table, value)
    return table


def to_toml(table: Table, prefix: str = "") -> str:
    """Return a table as TOML, with a heading for each nested table."""
    tables = {prefix + _key(key): value for key, value in table.items() if isinstance(value, dict)}
    lines = [f"{_key(key)} = {_value(value)}\n" for key, value in table.items() if not isinstance(value, dict)]
    return "".join([*lines, *(f"\n[{name}]\n{to_toml(value, name + '.')}" for name, value in tables.items())])


def _key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else _value(key)


def _value(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_key(key)} = {_value(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    if isinstance(value, str | bool):
        # Unlike JSON, TOML has no surrogate pairs and needs DEL to be escaped.
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    return str(value)
