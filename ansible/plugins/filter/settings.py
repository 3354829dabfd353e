"""Filters that turn variables into a settings file, password files and arguments."""

from __future__ import annotations

import base64
import json
import re
import shlex
import tomllib
from collections.abc import Callable, Mapping
from typing import Any

import tomlkit


def split_passwords(table: Mapping[str, Any], prefix: str) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the settings with a file in place of each password, and those files' contents by path.

    Each path starts with ``prefix``. Settings that are None are left out.

    Raises:
        ValueError: A proxy's URL contains a password, or a password is given together with a file for it.
    """
    settings: dict[str, Any] = {}
    files: dict[str, str] = {}
    for name, value in table.items():
        if isinstance(value, Mapping):
            settings[name], inner = split_passwords(value, f"{prefix}{name}.")
            files |= inner
        elif value is None:
            continue
        elif name == "proxy" and re.match(r"(?:\w+://)?+[^@]*:.*@", value):
            raise ValueError("the proxy's URL contains a password, which logs would show: use proxy_password instead")
        elif name not in ("password", "proxy_password"):
            settings[name] = value
        elif table.get(f"{name}_file"):
            raise ValueError(f"{name} and {name}_file exclude each other: remove one of them")
        else:
            settings[f"{name}_file"], files[prefix + name] = prefix + name, f"{value}\n"
    return settings, files


def to_toml(table: Mapping[str, Any]) -> str:
    """Return a table as TOML."""
    # Ansible passes subclasses of the built-in types, which JSON turns into plain ones.
    return tomlkit.dumps(json.loads(json.dumps(table, default=str)))


def to_assignments(table: Mapping[str, Any], prefix: str = "") -> list[str]:
    """Return ``NAME=VALUE`` for each entry, with JSON values and dotted names for nested entries."""
    found = []
    for name, value in table.items():
        nested = isinstance(value, Mapping)
        found += to_assignments(value, f"{prefix}{name}.") if nested else [f"{prefix}{name}={json.dumps(value)}"]
    return found


def task_settings(files: Mapping[str, str], service: str, table: str, key: str) -> dict[str, Any]:
    """Return the settings that point each named task at its copy of a file."""
    tasks = {}
    for name, path in files.items():
        copy = f"/var/lib/fleetfed/inputs/{service}/{name}/{path.rpartition('/')[2]}"
        tasks[name] = {table: {key: copy}}
    return {"tasks": tasks} if tasks else {}


def to_exports(variables: Mapping[str, Any]) -> str:
    """Return one line that ``common_read_environment`` turns into these environment variables.

    Raises:
        ValueError: A name is not valid in a shell.
    """
    for name in variables:
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
            raise ValueError(f"common_environment has the invalid name {name!r}. Use letters, digits and underscores")
    script = "".join(f"export {name}={shlex.quote(str(value))}\n" for name, value in variables.items())
    # The comment keeps the line from being empty, which Ansible would not send.
    return base64.b64encode(f"{script}#".encode()).decode()


class FilterModule:
    """Ansible's entry point."""

    def filters(self) -> dict[str, Callable[..., Any]]:
        """Return the filters by name."""
        return {
            "from_toml": tomllib.loads,
            "to_toml": lambda table, prefix: to_toml(split_passwords(table, prefix)[0]),
            "password_files": lambda table, prefix: split_passwords(table, prefix)[1],
            "task_settings": task_settings,
            "to_assignments": to_assignments,
            "to_exports": to_exports,
        }
