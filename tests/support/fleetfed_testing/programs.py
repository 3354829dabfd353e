"""Find the system programs that tests start, and skip each test whose program is missing.

Code that starts a program gets its path from `require`. A test that starts one indirectly has the marker
``@pytest.mark.needs("mosquitto")``. The run ends with the packages that would enable the skipped tests.
"""

from __future__ import annotations

import glob
import os
from collections import Counter
from pathlib import Path
from typing import Final

import pytest

PACKAGES: Final = {
    "apparmor_parser": "apparmor",
    "chromium": "chromium",
    "docker": "docker.io",
    "docker-compose": "docker-compose",
    "epmd": "rabbitmq-server",
    "erl": "rabbitmq-server",
    "faketime": "faketime",
    "git": "git",
    "initdb": "postgresql",
    "microsocks": "microsocks",
    "mosquitto": "mosquitto",
    "mosquitto_rr": "mosquitto-clients",
    "node": "nodejs",
    "pgbouncer": "pgbouncer",
    "prometheus": "prometheus",
    "prometheus-alertmanager": "prometheus-alertmanager",
    "promtool": "prometheus",
    "rabbitmq-server": "rabbitmq-server",
    "softhsm2-util": "softhsm2",
    "ssh-keygen": "openssh-client",
    "swtpm_localca": "swtpm-tools",
    "swtpm_setup": "swtpm-tools",
    "tinyproxy": "tinyproxy-bin",
    "tpm2_unseal": "tpm2-tools",
}
"""The Debian package of each program."""

_UNPACKED: Final = os.environ.get("FLEETFED_BROKERS", str(Path(__file__).parents[3] / ".brokers"))
"""Where `make brokers` unpacks packages."""
_RABBITMQ: Final = "/usr/lib/rabbitmq/lib/rabbitmq_server-*/sbin"
"""Searched before PATH, whose ``rabbitmq-server`` is a wrapper that changes the user."""
_REASON: Final = "needs the Debian package "


def find(name: str) -> str | None:
    """Return the path of a program; None if it is not installed."""
    patterns = (
        *(glob.escape(_UNPACKED) + each for each in (_RABBITMQ, "/usr/lib/erlang/bin", "/usr/sbin")),
        _RABBITMQ,
        *map(glob.escape, os.get_exec_path()),
        *("/usr/sbin", "/usr/local/sbin", "/usr/lib/postgresql/*/bin"),
    )
    found = (path for each in patterns for path in sorted(glob.glob(f"{each}/{name}"), reverse=True))
    return next(filter(os.path.isfile, found), None)


def require(*names: str) -> str:
    """Return the path of the first of these `PACKAGES`; skip the test unless all of them are installed."""
    if missing := {PACKAGES[name] for name in names if find(name) is None}:
        pytest.skip(_REASON + " ".join(sorted(missing)))
    return str(find(names[0]))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Apply the marker ``needs``."""
    if names := [name for marker in item.iter_markers("needs") for name in marker.args]:
        require(*names)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List the packages that would enable more tests."""
    reasons = (report.longrepr[-1] for report in terminalreporter.stats.get("skipped", ()))
    skipped = Counter(reason.partition(_REASON)[2] for reason in reasons if _REASON in reason)
    if skipped:
        terminalreporter.section("optional packages")
    for packages, count in skipped.most_common():
        terminalreporter.line(f"{count:>4} more {'test' if count == 1 else 'tests'}: sudo apt install {packages}")
