"""Filters that turn a mapping into a configuration file (``to_toml``) or into arguments (``to_assignments``)."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any

import tomli_w


def to_toml(value: Any) -> str:
    """Convert a mapping of strings, numbers, booleans, lists and mappings to TOML. None values are omitted.

    Raises:
        TypeError: A value cannot be represented in TOML.
    """
    if not isinstance(value, Mapping):
        raise TypeError(f"to_toml needs a mapping, not {type(value).__name__}")
    return tomli_w.dumps(_without_none(value))


def to_assignments(table: Mapping[str, Any], prefix: str = "") -> list[str]:
    """Return ``NAME=VALUE`` for each entry, with JSON values and dotted names for nested entries."""
    found = []
    for name, value in table.items():
        nested = isinstance(value, Mapping)
        found += to_assignments(value, f"{prefix}{name}.") if nested else [f"{prefix}{name}={json.dumps(value)}"]
    return found


def _without_none(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(name): _without_none(each) for name, each in value.items() if each is not None}
    return value


class FilterModule:
    """Ansible's entry point for filters."""

    def filters(self) -> dict[str, Callable[..., Any]]:
        """The filters by name."""
        return {"to_toml": to_toml, "to_assignments": to_assignments}
