"""Collect the expiry of all trust roles and revocation lists, for `fleetfed keys status`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.owners import OFFLINE, Owners
from fleetfed.cloud_coordinator.authority.keys.pki import BrokerPort, MemberRole
from fleetfed.shared.clock import DAY
from fleetfed.shared.control.replies import TrustStatus
from fleetfed.shared.errors import StorageError
from fleetfed.shared.trust import tuf, x509
from fleetfed.shared.trust.store import WARN_BEFORE
from fleetfed.shared.trust.tuf import Root, Targets

_MEMBER_WARNING: Final = 60 * DAY
_CRL_WARNING: Final = 30 * DAY


@dataclass(frozen=True, slots=True, kw_only=True)
class RoleStatus:
    """The status of one trust role or one revocation list.

    Attributes:
        role: name of the role; ``crl-site`` and ``crl-cloud`` are the brokers' revocation lists.
        version: the current version; 0 if it has none.
        keys: names of its keys.
        signatures: required signatures and number of keys.
        expires: unix milliseconds.
        days: days until it expires.
        warning: action that is needed soon; empty if none.
    """

    role: str
    version: int
    keys: tuple[str, ...]
    signatures: str
    expires: int
    days: float
    warning: str


def list_status(owners: Owners, keyring: Keyring, live: TrustStatus | None, *, now: int) -> list[RoleStatus]:
    """Return the status of all roles and lists.

    Args:
        owners: owners' part of the trust metadata.
        keyring: the registry of members.
        live: status from the coordinator; None if it was not asked.
        now: unix milliseconds.

    Raises:
        StorageError: a revocation list is missing or corrupt.
    """
    found = []
    for cls, part in ((Root, owners.root), (Targets, owners.targets)):
        expires = tuf.millis(part.signed.expires)
        warning = f"fleetfed keys renew {cls.type}" if expires - now <= WARN_BEFORE[cls.type] else ""
        found.append(_row(owners, cls.type, part.signed.version, expires, now, warning))
    if live is not None:
        versions, expiries = live.versions, live.expiries
        for role in (tuf.Snapshot.type, tuf.Timestamp.type, tuf.DEVICES):
            if role in expiries:
                expires = expiries[role]
                warning = "" if expires - now > WARN_BEFORE[role] else "check that the coordinator is running"
                found.append(_row(owners, role, versions[role], expires, now, warning))
        behind = [role for role in OFFLINE if versions.get(role, 0) < _version(owners, role)]
        if behind:
            found = [_with_action(row, "fleetfed keys publish") if row.role in behind else row for row in found]
    for missing in owners.missing():
        needs = f"fleetfed keys sign: {missing.needs} more of {', '.join(missing.by)}"
        found = [_with_action(row, needs) if row.role == missing.role else row for row in found]
    for role, delegation in ((MemberRole.COORDINATOR, tuf.ROUNDS), (MemberRole.ENROLLER, tuf.DEVICES)):
        listed = tuf.keys_of(owners.targets.signed, delegation)
        for certificate in keyring.online(role):
            left = certificate.not_after - now
            warning = "issue a new identity, then revoke this one" if left <= _MEMBER_WARNING else ""
            if certificate.key_id not in listed:
                warning = "not listed in targets; run `fleetfed keys sign`"
            found.append(
                RoleStatus(
                    role=role.value,
                    version=0,
                    keys=(certificate.id,),
                    signatures="1 of 1",
                    expires=certificate.not_after,
                    days=left / DAY,
                    warning=warning,
                )
            )
    return [*found, *(_crl(keyring, listener, now) for listener in BrokerPort)]


def _crl(keyring: Keyring, listener: BrokerPort, now: int) -> RoleStatus:
    path = keyring.crl_file(listener)
    try:
        expires = x509.earliest_end(path)
    except (OSError, ValueError) as error:
        raise StorageError(f"{path}: {error}; regenerate it with `fleetfed keys crl`") from error
    warning = "fleetfed keys crl, then copy the list to the brokers" if expires - now <= _CRL_WARNING else ""
    return RoleStatus(
        role=f"crl-{listener}",
        version=0,
        keys=(),
        signatures="-",
        expires=expires,
        days=(expires - now) / DAY,
        warning=warning,
    )


def _row(owners: Owners, role: str, version: int, expires: int, now: int, warning: str) -> RoleStatus:
    signer = owners.targets.signed if role == tuf.DEVICES else owners.root.signed
    keys = tuple(key.name for key in tuf.keys_of(signer, role).values())
    threshold = owners.root.signed.roles[role].threshold if role in owners.root.signed.roles else 1
    return RoleStatus(
        role=role,
        version=version,
        keys=keys,
        signatures=f"{threshold} of {len(keys)}",
        expires=expires,
        days=(expires - now) / DAY,
        warning=warning,
    )


def _version(owners: Owners, role: str) -> int:
    return owners.root.signed.version if role == Root.type else owners.targets.signed.version


def _with_action(row: RoleStatus, what: str) -> RoleStatus:
    return replace(row, warning=f"{row.warning}; {what}" if row.warning else what)
