"""Covers what source files may import and use, read from their syntax trees."""

from __future__ import annotations

import ast
import functools
import re
from pathlib import Path

from fleetfed_testing.sources import foreign_private_names, name, nodes, sources

from fleetfed.shared.version import VERSION

ALLOWED = {
    "shared": {"shared"},
    "broker": {"shared", "broker"},
    "device": {"shared", "device"},
    "gateway": {"shared", "gateway"},
    "cloud_coordinator": {"shared", "broker", "cloud_coordinator"},
}
IO = {"asyncio", "socket", "time", "random", "os", "pathlib", "threading", "subprocess", "sqlite3"}
ONLY_IN = {
    "sqlalchemy": {"cloud_coordinator"},
    "aiohttp": {"cloud_coordinator/enrolment"},
    "click": {"cloud_coordinator"},
    "rich": {"cloud_coordinator"},
    "cryptography": {"cloud_coordinator", "shared/secure"},
    "tuf": {"shared/trust", "cloud_coordinator/keys"},
    "securesystemslib": {"shared/trust"},
    "dp_accounting": {"cloud_coordinator/coordinator/privacy"},
    "tensorflow": {
        "cloud_coordinator/models/builder",
        "cloud_coordinator/models/export",
        "cloud_coordinator/models/zoo",
    },
    "sklearn": {"cloud_coordinator/demo"},
    "matplotlib": {"cloud_coordinator/demo", "cloud_coordinator/api", "cloud_coordinator/benchmarks"},
}


@functools.cache
def imports(path: Path) -> tuple[str, ...]:
    found: list[str] = []
    for node in nodes(path):
        if isinstance(node, ast.Import):
            found += (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            found.append(node.module)
    return tuple(found)


def ours(path: Path) -> list[str]:
    return [module for module in imports(path) if module.startswith("fleetfed.")]


def test_a_role_imports_only_what_it_may() -> None:
    wrong = []
    for path in sources():
        allowed = ALLOWED[name(path).split("/")[0]]
        if name(path).startswith("cloud_coordinator/api/"):
            allowed = allowed | {"device", "gateway"}
        for module in imports(path):
            top, _, rest = module.partition(".")
            if top == "fleetfed" and rest.split(".")[0] not in allowed:
                wrong.append((name(path), module))
            if top in ONLY_IN and not name(path).startswith(tuple(ONLY_IN[top])):
                wrong.append((name(path), module))
    assert not wrong


def test_the_helper_shares_no_code_with_whom_it_checks() -> None:
    own = ("fleetfed.shared", "fleetfed.cloud_coordinator.helper")
    files = [path for path in sources() if name(path).startswith("cloud_coordinator/helper/")]
    assert files
    assert not [(name(path), module) for path in files for module in ours(path) if not module.startswith(own)]


ENROLLER_MAY = ("audit", "enrolment", "keys", "operator.cli", "operator.delivery")
"""Of the coordinator's rooms: the audit log, X.509, the look of command lines, and the way to hand in revocations."""


def test_enrolment_and_the_coordinator_know_nothing_of_each_other() -> None:
    wrong = []
    for path in sources():
        own = name(path).startswith("cloud_coordinator/enrolment/")
        for module in ours(path):
            room = module.removeprefix("fleetfed.cloud_coordinator.")
            if room == module:
                continue
            permitted = any(f"{room}.".startswith(f"{each}.") for each in ENROLLER_MAY)
            if not permitted if own else room.startswith("enrolment"):
                wrong.append((name(path), module))
    assert not wrong


def test_what_decides_does_no_io() -> None:
    pure = [
        path
        for path in sources()
        if name(path).startswith(("shared/wire", "shared/aggregate", "shared/secure"))
        or (path.parent.name != "cli" and path.name in ("state.py", "events.py", "machine.py", "round.py"))
    ]
    assert not [(name(path), module) for path in pure for module in imports(path) if module.split(".")[0] in IO]


def test_nobody_uses_private_names_of_other_libraries() -> None:
    """They change with any release."""
    assert not foreign_private_names()


def test_only_one_file_says_which_version_this_is() -> None:
    assert [name(path) for path in sources() if VERSION in path.read_text()] == ["shared/version.py"]


def test_nothing_claims_amplification_by_sampling() -> None:
    """Who takes part in a round is public, so no event of sampling may lower the cost of its noise."""
    event = re.compile(r"\w*(?:[Ss]ampled|[Aa]mplif)\w*DpEvent")
    assert not [(name(path), found) for path in sources() for found in event.findall(path.read_text())]
