"""Run Python code in the sandbox of a service, on a host that has the packages."""

from __future__ import annotations

from typing import Final

from tests.packages.hosts import Host

PYTHON: Final = "/opt/fleetfed/current/bin/python3"
_ONCE: Final = f"""
[Service]
Type=oneshot
Restart=no
WatchdogSec=0
ExecStart=
ExecStart={PYTHON} -P -
StandardInput=file:/run/sandboxed.py
StandardOutput=file:/run/sandboxed.out
"""


def run_in_unit(host: Host, unit: str, code: str) -> str:
    """Run code in place of the command of a unit with this text; return its stdout and stderr."""
    host.shell("cat >/run/sandboxed.py; : >/run/sandboxed.out", stdin=code)
    host.shell("cat >/run/systemd/system/sandboxed.service; systemctl daemon-reload", stdin=unit + _ONCE)
    return host.shell("trap 'cat /run/sandboxed.out' EXIT; systemctl start sandboxed")
