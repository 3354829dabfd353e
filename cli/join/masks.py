"""Warn the user who joins a fleet if its policy does not require secure aggregation."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterable
from functools import partial

from fleetfed.cli.join.owner import as_owner
from fleetfed.cli.join.services import LocalService
from fleetfed.shared import config
from fleetfed.shared.errors import FleetFedError, StorageError
from fleetfed.shared.system import console
from fleetfed.shared.trust.policy import masking_warning
from fleetfed.shared.trust.store import peek_policy


def warn(services: Iterable[LocalService]) -> None:
    """Print a warning unless the latest policy of these services requires masks."""
    # Import this now, because `as_owner` switches to an account that may be unable to read the installed software.
    importlib.import_module("tuf.api.serialization.json")
    members = [service for service in services if service.name != "broker"]
    if not members:
        return
    latest_version = -1
    warning = ""
    for service in members:
        try:
            version, text = as_owner(service.directory, partial(_read_warning, service))
        except (FleetFedError, OSError) as error:
            version = 0
            text = f"cannot tell whether this fleet masks updates: {error}"
        if version > latest_version:
            latest_version = version
            warning = text
    if warning:
        console.print_lines(f"warning: {warning}", file=sys.stderr)


def _read_warning(service: LocalService) -> tuple[int, str]:
    """Return the version of the service's policy, and the warning about it."""
    settings = config.read(service.config_file)
    identity = service.directory / settings.get("identity", "identity")
    state = service.directory / settings.get("state", "state")
    policy = peek_policy(state / "trust.bin", identity)
    if policy is None:
        raise StorageError(f"{identity} has no valid policy. Join again once the {service.name} has connected.")
    return policy.version, masking_warning(policy)
