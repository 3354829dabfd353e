"""Start the services that have joined, using this FleetFed release.

The services' systemd units are runtime units, so the root file system may be read-only. At each boot,
``fleetfed.service`` recreates them from the release that last passed its trial. A power cut during an upgrade's trial
therefore returns the machine to the previous release.
"""

from __future__ import annotations

import sys

from fleetfed.cli.join import first_boot, systemd
from fleetfed.cli.join.services import SERVERS_AND_DEVICE, LocalService
from fleetfed.shared import config
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.system import console


def start_services(*, is_boot: bool) -> int:
    """Start each service without waiting for it or for the network; return the exit code.

    With ``is_boot``, a copy of a prepared disk image also joins.
    """
    systemd.require_root()
    failed = False
    for name in SERVERS_AND_DEVICE:
        service = systemd.local_service(name)
        if is_boot and systemd.was_started(service):
            # systemd is retrying because another service failed. Skip this one: the owner may have stopped it since.
            continue
        try:
            _start(service)
        except (FleetFedError, OSError) as error:
            # One service's corrupt files must not keep the others from starting.
            console.print_lines(f"cannot start the {name}: {error}", file=sys.stderr)
            failed = True
    if is_boot:
        first_boot.start_if_prepared()
    return int(failed)


def _start(service: LocalService) -> None:
    if service.record() is None or systemd.is_masked(service):
        return
    settings = config.read(service.settings_file)
    service.validate(settings)
    is_relinked = False
    try:
        systemd.prepare([service])
        is_relinked = systemd.hand_over(service)
    except (FleetFedError, OSError) as error:
        # The partition may have become read-only. Start the service anyway, so that it can report this.
        console.print_lines(f"warning: {service.name}: {error}", file=sys.stderr)
    systemd.start(service, settings, restart=is_relinked)
