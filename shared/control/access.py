"""Decide which commands a certificate allows. The rules depend on a command's base class, so they cover new commands.

=============  ==========================  ===============================================
key publisher  `Role.KEY_PUBLISHER`        only the ``keys.*`` commands
viewer         `Role.VIEWER`               every `Query` but `GetStatistics`
site operator  `Role.OPERATOR` of a site   also the quarantine of that site's devices
operator       `Role.OPERATOR`             every command
=============  ==========================  ===============================================
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from fleetfed.shared.control.commands import (
    GetStatistics,
    Operation,
    PublishRevocations,
    PublishSites,
    PublishTrust,
    QuarantineDevice,
    Query,
    UnquarantineDevice,
)
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.trust.certificates import Certificate, Role
from fleetfed.shared.wire.topics import CLOUD_SITE

NOT_ALLOWED_LABEL: Final = "not_allowed"
"""Error label of a command that the sender's role does not allow."""


def controls_fleet(certificate: Certificate) -> bool:
    """Return whether a certificate allows every command."""
    return certificate.role is Role.OPERATOR and certificate.site == CLOUD_SITE


def check_access(
    sender: Certificate,
    command: Operation[Any],
    site_of: Callable[[str], str | None],
    is_withdrawn: Callable[[str], bool],
) -> None:
    """Reject a command that the sender is not allowed to send.

    Args:
        sender: The verified certificate of an operator, a viewer or a key publisher.
        command: The decoded command.
        site_of: Returns a device's site, or None if the device is unknown.
        is_withdrawn: Returns whether `fleetfed fleet withdraw` has quarantined a device.

    Raises:
        CommandError: The sender's role does not allow the command.
    """
    if sender.role is Role.KEY_PUBLISHER:
        if isinstance(command, PublishRevocations | PublishSites):
            return
        # A key publisher may not set `expiries`: no owner signs them, so it could hide or invent warnings.
        if isinstance(command, PublishTrust) and command.expiries is None:
            return
        raise _not_allowed(command, f"{sender.id} is a key publisher, and may only publish and revoke keys")
    if (isinstance(command, Query) and not isinstance(command, GetStatistics)) or controls_fleet(sender):
        return
    role = f"an operator of site {sender.site}"
    if isinstance(command, GetStatistics):
        reason = f"{sender.id} may not read statistics of the devices' data"
    elif sender.role is not Role.OPERATOR:
        reason = f"{sender.id} is a viewer, and may only read"
    elif not isinstance(command, QuarantineDevice | UnquarantineDevice):
        reason = f"{sender.id} is {role}, and may change only the quarantine of its devices"
    elif (site := site_of(command.id)) != sender.site:
        location = f"no gateway lists {command.id}" if site is None else f"{command.id} is at site {site}"
        reason = f"{sender.id} is {role}, but {location}"
    elif is_withdrawn(command.id):
        reason = f"{sender.id} is {role}, but {command.id} was withdrawn from the fleet"
    else:
        return
    raise _not_allowed(command, reason)


def _not_allowed(command: Operation[Any], reason: str) -> CommandError:
    return CommandError(
        NOT_ALLOWED_LABEL, f"{command.command} is not allowed: {reason}. Ask an operator of the whole fleet."
    )
