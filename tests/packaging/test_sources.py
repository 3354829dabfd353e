"""Covers what source files may import and use, read from their syntax trees."""

from __future__ import annotations

import ast
import functools
import re
from pathlib import Path

import pytest
from fleetfed_testing.sources import foreign_private_names, name, nodes, sources

from fleetfed.shared.version import VERSION

IO = {"asyncio", "socket", "time", "random", "os", "pathlib", "threading", "subprocess", "sqlite3"}
PURE_FILES = {"state_machine.py", "events.py", "machine.py", "round_state.py"}


@functools.cache
def imports(path: Path) -> tuple[str, ...]:
    found: list[str] = []
    for node in nodes(path):
        if isinstance(node, ast.Import):
            found += (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            found.append(node.module)
    return tuple(found)


@pytest.mark.long
def test_state_machines_and_protocol_modules_import_no_io_libraries() -> None:
    pure = [
        path
        for path in sources()
        if name(path).startswith(("shared/wire", "shared/aggregate", "shared/secure"))
        or (
            not name(path).startswith("cli/")
            and path.name in ("state_machine.py", "events.py", "machine.py", "round_state.py")
        )
    ]
    assert not [(name(path), module) for path in pure for module in imports(path) if module.split(".")[0] in IO]


@pytest.mark.long
def test_sources_use_no_private_names_of_third_party_libraries() -> None:
    """They change with any release. paho has no public way to send only a PINGREQ, and its minor version is pinned.

    PyTorch documents its ``_foreach_`` functions, and its oldest supported version has no other names for them.
    """
    assert [found for found in foreign_private_names() if not found[1].startswith("_foreach_")] == [
        ("shared/mqtt/paho_fixes.py", "_send_simple_command")
    ]


def test_version_string_is_defined_in_only_one_source_file() -> None:
    assert [name(path) for path in sources() if f'"{VERSION}"' in path.read_text()] == ["shared/version.py"]


@pytest.mark.long
def test_privacy_accounting_does_not_use_amplification_by_sampling() -> None:
    """Who takes part in a round is public, so no event of sampling may lower the cost of its noise."""
    event = re.compile(r"(?:[Ss]ampled|[Aa]mplif)\w*DpEvent")
    assert not [(name(path), found) for path in sources() for found in event.findall(path.read_text())]
