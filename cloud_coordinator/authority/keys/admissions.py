"""The authority's decisions about enrolled devices: it invites them, moves them, and finds their serial numbers.

The hub only stores devices. Whatever it reports is verified here before the authority signs anything.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.shared.audit.log import LOG_FILE_NAME, read_log
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import ConfigError, LocalProtocolError, RemoteProtocolError, StorageError, TooOldError
from fleetfed.shared.system.files import lock_file, write_atomic
from fleetfed.shared.trust import admission
from fleetfed.shared.trust.admission import DEVICE_ID_PREFIX
from fleetfed.shared.trust.certificates import SERIALS_PER_INVITATION
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.admission import AdmittedDevice, Grant
from fleetfed.shared.wire.enrollment import TOKEN_BYTES
from fleetfed.shared.wire.messages import Revocations
from fleetfed.shared.wire.topics import check_id

MOVES_FILE: Final = "moves.bin"
_INVITE_EVENT: Final = "keys.invite"


@dataclass(frozen=True, slots=True, kw_only=True)
class Move:
    """A device at its latest site, and the serial numbers that it had before."""

    device: AdmittedDevice
    former: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Moves:
    """``moves.bin``: the moved devices by ID. The hub gets a copy, and certifies them for their new sites."""

    devices: dict[str, Move] = field(default_factory=dict)


def read_moves(directory: Path) -> dict[str, Move]:
    """Return the moved devices by ID, from the key directory or the hub's copy.

    Raises:
        StorageError: The file is corrupt.
    """
    path = directory / MOVES_FILE
    if not path.exists():
        return {}
    data = path.read_bytes()
    try:
        return codec.decode(Moves, data, limit=len(data)).devices
    except TooOldError as error:
        raise StorageError(f"cannot read {path}: {error.detail}") from error
    except RemoteProtocolError as error:
        raise StorageError(f"{path} is corrupt: {error}. Restore it from a backup of the key directory") from error


def invite(
    keyring: Keyring, *, site: str = "", owner: str = "", device: str = "", now: Milliseconds
) -> tuple[bytes, Grant]:
    """Create an invitation for devices, and record it in the audit log.

    Args:
        keyring: The key directory.
        site: The devices' site. It may be empty if the fleet has only one.
        owner: The devices' owner. If empty, the site's name is used.
        device: The ID of the one device; empty to derive each ID from the device's key.
        now: Unix milliseconds.

    Returns:
        The secret for the devices and the signed grant for the hub. No copy of the secret is stored.

    Raises:
        ConfigError: The site has no gateway, or a name is invalid or taken.
    """
    site = _resolve_site(keyring, site)
    owner = owner or site
    _check_names(keyring, owner, device)
    secret = os.urandom(TOKEN_BYTES)
    key = admission.invitation_key(secret).public
    grant = Grant(number=admission.new_number(), key=key, site=site, owner=owner, device=device)
    grant = admission.sign_grant(grant, keyring.fleet, keyring.signing_key)
    about = {"invitation": admission.label_of(grant.number), "site": site, "owner": owner, "id": device}
    keyring.audit(_INVITE_EVENT, [about], now=now)
    return secret, grant


def invited_ids(keyring: Keyring) -> dict[str, set[str]]:
    """Return each device ID that an invitation has named, with the labels of those invitations.

    The source is the authority's audit log, so a hub can neither hide nor invent an ID.

    Raises:
        ConfigError: The log cannot be read.
    """
    report = read_log(keyring.directory / LOG_FILE_NAME, entry_filter=lambda entry: entry.what == _INVITE_EVENT)
    labels: dict[str, set[str]] = {}
    for entry in report.entries:
        if device := entry.about.get("id"):
            labels.setdefault(str(device), set()).add(str(entry.about["invitation"]))
    return labels


def check_reported(keyring: Keyring, names: Sequence[str], reported: Sequence[AdmittedDevice]) -> None:
    """Verify the hub's answer to a search for ``names``, so that it cannot substitute another device.

    Raises:
        ConfigError: The answer has other devices, or one that the authority did not admit.
    """
    is_complete = [device.id for device in reported] == list(names)
    if not is_complete or not all(
        admission.is_admitted(device, keyring.fleet, keyring.authority_key) for device in reported
    ):
        raise ConfigError(
            f"the hub's record of {', '.join(names)} does not match the authority's signatures. Nothing has changed. "
            "The hub may be stolen: see docs/how-to/enrollment.md"
        )


def serials_of(keyring: Keyring, ids: Sequence[str], reported: Sequence[AdmittedDevice] = ()) -> dict[str, list[int]]:
    """Return every known serial number of each device, including those that the hub withholds.

    Args:
        keyring: The key directory, which knows the serial numbers of moved devices.
        ids: The devices.
        reported: The hub's verified records of these devices, if it was asked.
    """
    moves = read_moves(keyring.directory)
    serials: dict[str, set[int]] = {device: set() for device in ids}
    for device in reported:
        serials[device.id].add(device.serial)
    for moved in serials.keys() & moves.keys():
        serials[moved].update((moves[moved].device.serial, *moves[moved].former))
    return {device: sorted(numbers) for device, numbers in serials.items()}


def move(
    keyring: Keyring,
    devices: Sequence[AdmittedDevice],
    site: str,
    *,
    now: Milliseconds,
    active: Revocations | None = None,
) -> None:
    """Admit devices at another site, and revoke them at the old one. After a crash, repeat the call.

    Args:
        keyring: The key directory.
        devices: The devices that the hub reported, verified by `check_reported`.
        site: The new site.
        now: Unix milliseconds.
        active: As for `Keyring.revoke`.

    Raises:
        ConfigError: The site has no gateway, a device is revoked, or the revocation list is full. Nothing has moved.
    """
    site = _resolve_site(keyring, site)
    with lock_file(keyring.directory / ".moves.lock", wait=True):
        keyring.revoke([], now=now, active=active)
        moves = read_moves(keyring.directory)
        verifier = keyring.verifier()
        audit_details = []
        for reported in devices:
            last = moves.get(reported.id, Move(device=reported, former=()))
            # Use the newer record: the hub may report an earlier site, and a restored directory may lack a move.
            known_serials = (last.device.serial, *last.former)
            current = last.device if reported.serial in known_serials else reported
            if verifier.is_device_revoked(current.id, current.serial):
                raise ConfigError(f"{current.id} is revoked, so it cannot move. Invite it again")
            if current.site != site:
                former = tuple(sorted({*known_serials, current.serial}))
                moves[current.id] = Move(device=_admit_at(keyring, current, site), former=former)
                audit_details.append({"id": current.id, "previous": current.site, "site": site})
        former_serials = [str(serial) for device_move in moves.values() for serial in device_move.former]
        keyring.check_revoke(former_serials, now=now)
        keyring.audit("keys.move", audit_details, now=now)
        write_atomic(keyring.directory / MOVES_FILE, codec.encode(Moves(devices=moves)))
        keyring.revoke(former_serials, now=now)


def _admit_at(keyring: Keyring, device: AdmittedDevice, site: str) -> AdmittedDevice:
    """Admit a device at a site with a one-time grant. Revoking its original invitation still revokes it."""
    key = SigningKey.generate()
    grant = Grant(
        number=device.serial // SERIALS_PER_INVITATION,
        key=key.public,
        site=site,
        owner=device.owner,
        device=admission.granted_id(device),
    )
    grant = admission.sign_grant(grant, keyring.fleet, keyring.signing_key)
    return admission.admit(grant, device.public_key, admission.endorse(key, device.public_key))


def _resolve_site(keyring: Keyring, name: str) -> str:
    sites = sorted(
        member.site for member in keyring.members if member.role is MemberRole.GATEWAY and not member.revoked
    )
    if name in sites:
        return name
    if not name and len(sites) == 1:
        return sites[0]
    problem = f"the site {name!r} has no gateway" if name else "--site is required unless the fleet has one site"
    raise ConfigError(f"{problem}. Add a site with `fleetfed invite gateway`. Sites: {', '.join(sites) or 'none'}")


def _check_names(keyring: Keyring, owner: str, device: str) -> None:
    try:
        check_id(owner, "owner")
        if device:
            check_id(device)
    except LocalProtocolError as error:
        raise ConfigError(str(error)) from error
    if device and not device.startswith(DEVICE_ID_PREFIX):
        raise ConfigError(f"{device}: the ID of an enrolled device must start with {DEVICE_ID_PREFIX!r}")
    if any(member.id == device and not member.revoked for member in keyring.members):
        raise ConfigError(f"{device} already has an identity from the authority. Choose another ID")
    if device in keyring.verifier().revocations.devices:
        raise ConfigError(f"{device} is revoked, and IDs are never reused. Choose another ID")
