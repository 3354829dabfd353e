"""`fleetfed join --prepare`: run the steps that need no invitation.

A server's next invitation revokes its current identity. A mistake that shows only afterward leaves the fleet without
that server, so these steps can run first.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable
from typing import Final

from fleetfed.cli.join import systemd
from fleetfed.cli.join.option_checks import check_host
from fleetfed.cli.join.services import UNASSIGNED_HOST, LocalService
from fleetfed.cli.join.settings import Table, parse_changes, read_declared
from fleetfed.cli.join.unit import render_unit
from fleetfed.shared import config
from fleetfed.shared.system import console

_DIRECTORIES: Final[Table] = {"identity": "identity", "state": "state"}
_BROKER: Final[Table] = {"broker": {"host": UNASSIGNED_HOST}}
_INVITED_PLACEHOLDERS: Final[dict[str, Table]] = {
    "enroller": _DIRECTORIES | {"authority": "authority"},
    "broker": _DIRECTORIES | {"hub": f"https://{UNASSIGNED_HOST}"},
    "coordinator": _DIRECTORIES | _BROKER | {"model": {"file": "model.tflite"}},
    "gateway": _DIRECTORIES | _BROKER | {"upstream": _BROKER},
    "device": _DIRECTORIES,
}
"""Valid values for the settings that each service's invitation will bring."""


def prepare(options: argparse.Namespace, services: list[LocalService], *, joined: Iterable[LocalService]) -> None:
    """Check the settings and this machine, and install Mosquitto for a broker. No running service is affected.

    Args:
        options: The command line.
        services: The servers or the device that will join.
        joined: The services that have joined on this machine.

    Raises:
        ConfigError: A setting is invalid, or this machine cannot run one of the services.
        CommandFailedError: A system command failed.
    """
    uses_systemd = options.dir is None
    declared = read_declared(options.settings)
    changes = parse_changes(options.set, data=options.data)
    for service in services:
        table = check_settings(service, declared=declared.get(service.name, {}), changes=changes.get(service.name, {}))
        if uses_systemd:
            render_unit(service, table)
    check_host(options, services, joined=joined)
    if uses_systemd:
        systemd.require_root()
        systemd.require_writable()
        systemd.require_persistent()
        systemd.prepare(services)
    if any(service.name == "broker" for service in services):
        require_mosquitto(install=uses_systemd)


def check_settings(service: LocalService, *, declared: Table, changes: Table) -> Table:
    """Return a service's settings with placeholders for those of its invitation; raise `ConfigError` if invalid."""
    table = _INVITED_PLACEHOLDERS[service.name]
    for overrides in filter(None, (declared, changes)):
        table = config.merge(service.schema(), table, overrides, keep_entries=True)
    service.validate(table)
    return table


def require_mosquitto(*, install: bool) -> None:
    """Raise `ConfigError` unless this machine has a supported Mosquitto. With ``install``, get a missing one first."""
    from fleetfed.broker.mosquitto import find_mosquitto, probe_version

    if install and find_mosquitto() is None:
        console.print_lines("Installing Mosquitto.", file=sys.stderr)
        systemd.install_mosquitto()
    probe_version()
