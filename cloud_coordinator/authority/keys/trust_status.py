"""Collect the expiry of trust metadata, expiring certificates and external CAs, for `fleetfed keys status`."""

from __future__ import annotations

from dataclasses import dataclass, replace

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.owners import OFFLINE_ROLES, Owners
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.shared.clock import DAY_MS, Milliseconds
from fleetfed.shared.control.replies import TrustStatus
from fleetfed.shared.trust import tuf
from fleetfed.shared.trust.expiry import EXPIRY_NOTICE_MS, Expiry
from fleetfed.shared.trust.store import NOTICE_MS_BY_ROLE
from fleetfed.shared.trust.tuf import Root, Targets
from fleetfed.shared.wire.envelope import key_id


@dataclass(frozen=True, slots=True, kw_only=True)
class RoleStatus:
    """The status of one trust role, member or external CA.

    Attributes:
        role: the trust role, the member's role, or ``ca``.
        version: the version of the role's metadata; 0 for a member or CA.
        keys: the names of the role's keys, or the name of the member or CA.
        signatures: required signatures and number of keys.
        expires: unix milliseconds.
        days: the number of days until ``expires``.
        warning: action that is needed soon; empty if none.
    """

    role: str
    version: int
    keys: tuple[str, ...]
    signatures: str
    expires: Milliseconds
    days: float
    warning: str


def list_status(owners: Owners, keyring: Keyring, live: TrustStatus | None, *, now: Milliseconds) -> list[RoleStatus]:
    """Return the status of all trust roles, online services, expiring certificates and external CAs.

    Args:
        owners: owners' part of the trust metadata.
        keyring: the registry of members.
        live: status from the coordinator; None if it was not asked.
        now: unix milliseconds.

    Raises:
        StorageError: the registry, or a file of an external CA, is corrupt.
    """
    rows = []
    for cls, part in ((Root, owners.root), (Targets, owners.targets)):
        expires = tuf.to_unix_ms(part.signed.expires)
        warning = "fleetfed keys renew-metadata" if expires - now <= NOTICE_MS_BY_ROLE[cls.type] else ""
        rows.append(_row(owners, cls.type, part.signed.version, expires, now, warning))
    if live is not None:
        versions = live.versions
        expiries = live.expiries
        for role in (tuf.Snapshot.type, tuf.Timestamp.type):
            if role in expiries:
                expires = expiries[role]
                warning = "" if expires - now > NOTICE_MS_BY_ROLE[role] else "check that the coordinator is running"
                rows.append(_row(owners, role, versions[role], expires, now, warning))
        behind = [role for role in OFFLINE_ROLES if versions.get(role, 0) < _version(owners, role)]
        if behind:
            rows = [_with_action(row, "fleetfed keys publish") if row.role in behind else row for row in rows]
    for missing in owners.missing():
        needs = f"fleetfed keys sign: {missing.needs} more of {', '.join(missing.by)}"
        rows = [_with_action(row, needs) if row.role == missing.role else row for row in rows]
    return rows + _certificate_rows(owners, keyring, now)


def _certificate_rows(owners: Owners, keyring: Keyring, now: Milliseconds) -> list[RoleStatus]:
    roles = {member.serial: member.role.value for member in keyring.members}
    expiries = keyring.expiries()
    unlisted = set()
    listed = {
        MemberRole.COORDINATOR: set(tuf.keys_of(owners.targets.signed, tuf.ROUNDS_ROLE)),
        MemberRole.ENROLLER: {key_id(authority.public_key) for authority in owners.authorities},
    }
    for role, keys in listed.items():
        for service in keyring.service_certificates(role):
            if (expiry := Expiry(name=service.id, at=service.not_after, serial=service.serial)) not in expiries:
                expiries.append(expiry)
            if service.key_id not in keys:
                unlisted.add(service.serial)
    rows = []
    for expiry_entry in expiries:
        row = RoleStatus(
            role=roles.get(expiry_entry.serial, "ca"),
            version=0,
            keys=(expiry_entry.name,),
            signatures="-",
            expires=expiry_entry.at,
            days=(expiry_entry.at - now) / DAY_MS,
            warning=expiry_entry.command if expiry_entry.at - now <= EXPIRY_NOTICE_MS else "",
        )
        if expiry_entry.serial in unlisted:
            row = _with_action(row, "not listed in targets; run `fleetfed keys sign`")
        rows.append(row)
    return rows


def _row(owners: Owners, role: str, version: int, expires: Milliseconds, now: Milliseconds, warning: str) -> RoleStatus:
    keys = tuple(key.name for key in tuf.keys_of(owners.root.signed, role).values())
    threshold = owners.root.signed.roles[role].threshold
    return RoleStatus(
        role=role,
        version=version,
        keys=keys,
        signatures=f"{threshold} of {len(keys)}",
        expires=expires,
        days=(expires - now) / DAY_MS,
        warning=warning,
    )


def _version(owners: Owners, role: str) -> int:
    return owners.root.signed.version if role == Root.type else owners.targets.signed.version


def _with_action(row: RoleStatus, action: str) -> RoleStatus:
    return replace(row, warning=f"{row.warning}; {action}" if row.warning else action)
