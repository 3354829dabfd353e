"""Look up what a revocation covers, and check it. Nothing here changes the key directory, the hub or the fleet."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from fleetfed.cloud_coordinator.authority.keys import admissions
from fleetfed.cloud_coordinator.authority.keys.issued import IssuedIdentity
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.provision import online_services_of, owners_of
from fleetfed.sdk.client.control import OperatorConfig
from fleetfed.sdk.client.hub import Hub
from fleetfed.sdk.client.trust_exchange import fetch_list
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.errors import NoAnswerError
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.admission import DEVICE_ID_PREFIX, number_of
from fleetfed.shared.trust.certificates import SERIALS_PER_INVITATION, Role
from fleetfed.shared.wire.admission import AdmittedDevice
from fleetfed.shared.wire.limits import MAX_ID_CHARACTERS
from fleetfed.shared.wire.messages import Revocations
from fleetfed.shared.wire.topics import CLOUD_SITE

_DEVICE_ID_PATTERN = re.compile(f"{DEVICE_ID_PREFIX}[a-z0-9_-]{{1,{MAX_ID_CHARACTERS - len(DEVICE_ID_PREFIX)}}}")


@dataclass(frozen=True, slots=True, kw_only=True)
class RevocationPlan:
    """A revocation that has passed every check.

    Attributes:
        names: The IDs, serial numbers and labels that were asked for.
        operator: The ``operator.toml`` of this fleet; None if nothing is sent.
        hub: The hub that ``operator`` names, if any.
        active: The list that the fleet uses; None if there is none, or if the coordinator did not answer.
        entries, by_id: The ``names`` and the ``devices`` for `Keyring.revoke`.
        members: The key directory's members that are not revoked yet, and will be.
        device_serials: The known serial numbers of each enrolled device that was named by its ID.
        canceled: The labels of the invitations that the hub cancels. Their devices stay members.
    """

    names: Sequence[str]
    operator: Path | None
    hub: Hub | None
    active: Revocations | None = None
    entries: Sequence[str] = ()
    by_id: Sequence[str] = ()
    members: Sequence[IssuedIdentity] = ()
    device_serials: dict[str, list[int]]
    canceled: Sequence[str]

    @property
    def only_cancels(self) -> bool:
        """Whether the revocation list stays as it is, because every name is an invitation to cancel."""
        return bool(self.canceled) and not self.entries and not self.by_id


def plan_revocation(
    keyring: Keyring, names: Sequence[str], operator: Path | None, *, with_devices: bool = False, unlisted: bool = False
) -> RevocationPlan:
    """Look up ``names``, and check that they can be revoked. This may ask for the authority's passphrase.

    Args:
        keyring: The key directory.
        names: IDs, serial numbers, and labels of invitations.
        operator: The ``operator.toml`` of this fleet; None to ask neither the hub nor the coordinator.
        with_devices: Whether an invitation's devices are revoked with it. Otherwise the hub only cancels it.
        unlisted: Whether devices are revoked without asking the hub, which would detect a mistyped ID.

    Raises:
        ConfigError: A name is unknown, the list is full, the authority's key is locked, or ``operator`` is unfit.
        NoAnswerError: The hub did not answer, and is needed for a name.
        StorageError: A file in the key directory is corrupt.
    """
    hub = Hub.find(operator)
    member_ids = {member.id for member in keyring.members}
    entries = []
    enrolled = []
    canceled = []
    for name in names:
        number = None if name in member_ids else number_of(name)
        if number and with_devices:
            entries.append(str(number * SERIALS_PER_INVITATION))
        elif hub is None or name in member_ids or name.isdecimal():
            entries.append(name)
        elif number:
            canceled.append(name)
        else:
            enrolled.append(name)
    if operator is not None:
        _check_operator(keyring, operator, names, has_hub=hub is not None)
    if canceled and not entries and not enrolled:
        return RevocationPlan(names=names, operator=operator, hub=hub, device_serials={}, canceled=canceled)

    devices: Sequence[AdmittedDevice] = ()
    if hub and not unlisted:
        devices = _find_at_hub(hub, keyring, enrolled)
    # Devices are also revoked by ID. Several invitations can name one, and the hub may report only one of them.
    for name in enrolled:
        if not _DEVICE_ID_PATTERN.fullmatch(name):
            raise ConfigError(f"{name} is neither a member of the key directory nor the ID of an enrolled device")
    device_serials = admissions.serials_of(keyring, enrolled, devices)
    entries += [str(serial) for serials in device_serials.values() for serial in serials]

    # The trust metadata is updated after the list is signed, so it must be readable now.
    owners_of(keyring).lists_services(online_services_of(keyring))
    active = fetch_list(operator) if operator else None
    members = keyring.check_revoke(entries, now=unix_ms(), active=active, devices=enrolled)
    return RevocationPlan(
        names=names,
        operator=operator,
        hub=hub,
        active=active,
        entries=entries,
        by_id=enrolled,
        members=members,
        device_serials=device_serials,
        canceled=canceled,
    )


def are_device_ids_or_invitations(names: Sequence[str]) -> bool:
    """Return whether there are names, and each has the form of an enrolled device's ID or an invitation's label."""
    return bool(names) and all(name.startswith(DEVICE_ID_PREFIX) or number_of(name) for name in names)


def _check_operator(keyring: Keyring, operator: Path, names: Sequence[str], *, has_hub: bool) -> None:
    """Reject an operator who could not deliver the list."""
    identity = OperatorConfig.load(operator).load_identity()
    certificate = identity.certificate
    if identity.authority_key != keyring.authority_key:
        raise ConfigError(
            f"{operator} and {keyring.directory} belong to different fleets that are both called {keyring.fleet}. "
            "Check --keys and --config"
        )
    if has_hub and (certificate.id in names or str(certificate.serial) in names):
        raise ConfigError("an operator cannot revoke itself. Run this command with another operator's --config")
    if certificate.role is Role.VIEWER or certificate.site != CLOUD_SITE:
        raise ConfigError(
            f"{certificate.id} may not deliver a revocation list. Pass the --config of an operator of the whole fleet"
        )


def _find_at_hub(hub: Hub, keyring: Keyring, names: Sequence[str]) -> Sequence[AdmittedDevice]:
    try:
        return hub.admitted(keyring, names)
    except (ConfigError, NoAnswerError) as error:
        if not are_device_ids_or_invitations(names):
            raise
        raise type(error)(f"{error}. If you are sure of the IDs, add --unlisted") from error
