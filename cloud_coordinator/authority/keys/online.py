"""Sign the online part of trust metadata, timestamp and snapshot, without access to the owners' keys.

Timestamp and snapshot are renewed after half of their validity, with keys from the coordinator's identity directory.
Their versions follow the clock, so that a coordinator that lost its state continues above the versions that members
have seen. All metadata is verified as a member would before it is published.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeVar

from fleetfed.cloud_coordinator.authority.keys import authoring
from fleetfed.cloud_coordinator.authority.keys.delivered import owners_part
from fleetfed.shared.clock import DAY
from fleetfed.shared.errors import ConfigError, TooOldError
from fleetfed.shared.trust import tuf
from fleetfed.shared.trust.identity import TRUST_DIRECTORY, Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.metadata import decode_stored, parse_files
from fleetfed.shared.trust.store import TrustStore
from fleetfed.shared.trust.tuf import Metadata, Root, Snapshot, Targets, Timestamp
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.trust import MAX_BUNDLE, TrustBundle

_P = TypeVar("_P", Metadata[Snapshot], Metadata[Timestamp])

TIMESTAMP_LIFETIME: Final = DAY
SNAPSHOT_LIFETIME: Final = 7 * DAY
_CLOCK_SKEW: Final = 60_000
_RETRY: Final = 600_000
"""Milliseconds until the next attempt after a failed one."""


class OnlineTrust:
    """The trust metadata that the coordinator signs and publishes.

    Args:
        store: keeps the current metadata.
        identity: identity of the coordinator, with the pinned root.
        directory: identity directory, which has the keys of timestamp and snapshot.
        revocations: returns the version of the coordinator's revocation list, which each timestamp names; 0 for none.

    Raises:
        ConfigError: a key is corrupt.
    """

    def __init__(
        self, store: TrustStore, identity: Identity, directory: Path, *, revocations: Callable[[], int] = lambda: 0
    ) -> None:
        self.store = store
        self._revocations = revocations
        self._directory = directory / TRUST_DIRECTORY
        self._initial = identity.bundle
        # The next timestamp must continue the stored one, also if the identity brings newer targets.
        self._parts, self._unknown = decode_stored(store.bundle or store.bundle_at_start or identity.bundle)
        self.due = 0
        """When `renew` must be called, in unix milliseconds."""

    @property
    def bundle(self) -> bytes:
        """The published bundle."""
        return self.store.bundle

    def is_due(self, now: int) -> bool:
        """Return whether `renew` must be called now, or the clock was set back since the deadline was set."""
        return not self.due - TIMESTAMP_LIFETIME <= now < self.due

    def start(self, *, now: int) -> bool:
        """Load the metadata from the identity directory, which an operator may have replaced, and sign it.

        Raises:
            RemoteProtocolError: the owners' part is invalid or has expired.
            ConfigError: the identity directory lacks keys that the root lists.
        """
        return self.offer(self._initial, now=now) if self.is_behind(self._initial) else self.renew(now=now)

    def is_behind(self, data: bytes) -> bool:
        """Return whether a bundle claims a newer root or newer targets; `offer` verifies it.

        Raises:
            RemoteProtocolError: it does not parse.
        """
        offered = _decode(data)
        held = self._parts
        return _version(offered.targets) > _version(held.targets) or len(offered.roots) > len(held.roots)

    def offer(self, data: bytes, *, now: int) -> bool:
        """Accept metadata from the owners, sign it as current, and activate it.

        Args:
            data: a `TrustBundle`; only what the owners signed is used.
            now: unix milliseconds.

        Raises:
            RemoteProtocolError: the metadata is invalid, or older than the active one. Only the root may have changed.
            ConfigError: the identity directory lacks keys that its root lists.
        """
        new = owners_part(_decode(data), known_roots=self._parts.roots)
        if unknown := parse_files(new.files)[2]:
            raise tuf.bad(f"the coordinator is too old to understand {unknown}. Upgrade it first")
        return self._sign(new, now, fresh=True)

    def renew(self, *, now: int) -> bool:
        """Sign the current metadata again if that is due; return whether anything changed.

        Raises:
            RemoteProtocolError: the owners' part has expired, or this version does not understand the bundle.
            ConfigError: the identity directory lacks keys that the root lists.
        """
        self.due = now + _RETRY
        if self._unknown:
            # Signing only the known fields would drop this one for the whole fleet.
            raise TooOldError(self._unknown)
        return self._sign(self._parts, now, fresh=False)

    def _sign(self, parts: TrustBundle, now: int, *, fresh: bool) -> bool:
        root = tuf.parse(Root, parts.roots[-1]).signed
        timestamp_key = self._key(root, Timestamp.type)
        snapshot_key = self._key(root, Snapshot.type)
        # Metadata signed by a removed key is void, including its version.
        before = _signed_by(timestamp_key, self._timestamp())
        snapshot_before = _signed_by(snapshot_key, self._snapshot())
        if fresh or snapshot_before is None or _needs_renewal(snapshot_before, SNAPSHOT_LIFETIME, now):
            listed = {tuf.TARGETS_META: parts.targets}
            made = authoring.snapshot(_next(snapshot_before, now), now + SNAPSHOT_LIFETIME, listed)
            tuf.sign(made, snapshot_key)
            snapshot = made.to_bytes()
        elif before is None or _needs_renewal(before, TIMESTAMP_LIFETIME, now) or self._names_another_list():
            snapshot = parts.snapshot
        else:
            self.due = tuf.millis(before.signed.expires) - TIMESTAMP_LIFETIME // 2
            return False
        stamp = authoring.timestamp(
            _next(before, now), now + TIMESTAMP_LIFETIME, snapshot, issued=now, revocations=self._revocations()
        )
        tuf.sign(stamp, timestamp_key)
        signed = replace(parts, snapshot=snapshot, timestamp=stamp.to_bytes())
        data = codec.encode(signed)
        if len(data) > MAX_BUNDLE:
            raise tuf.bad(f"the trust metadata is {len(data)} bytes, but the limit is {MAX_BUNDLE} bytes")
        self.store.take(data, now=now)
        self._parts = signed
        self._unknown = ""
        self.due = now + TIMESTAMP_LIFETIME // 2
        return True

    def _names_another_list(self) -> bool:
        """Return whether the timestamp names another revocation list than the current one, as after a restore."""
        trust = self.store.trust
        return trust is not None and trust.revocations != self._revocations()

    def _timestamp(self) -> Metadata[Timestamp] | None:
        return tuf.parse(Timestamp, self._parts.timestamp) if self._parts.timestamp else None

    def _snapshot(self) -> Metadata[Snapshot] | None:
        return tuf.parse(Snapshot, self._parts.snapshot) if self._parts.snapshot else None

    def _key(self, root: Root, role: str) -> SigningKey:
        wanted = tuf.keys_of(root, role)
        for path in sorted(self._directory.glob("*.key")):
            key = SigningKey.load(path)
            if key.id in wanted:
                return key
        raise ConfigError(
            f"{self._directory} contains none of the {role} keys listed in the root metadata; copy the current key "
            f"from the owners' keys/trust/online directory and name it {role}.key"
        )


def _decode(data: bytes) -> TrustBundle:
    return codec.decode(TrustBundle, data, limit=MAX_BUNDLE)


def _version(targets: bytes) -> int:
    return tuf.parse(Targets, targets).signed.version


def _signed_by(key: SigningKey, part: _P | None) -> _P | None:
    return part if part is not None and key.id.hex() in part.signatures else None


def _needs_renewal(part: Metadata[Snapshot] | Metadata[Timestamp], lifetime: int, now: int) -> bool:
    """Return whether half of the validity is over, or a clock that was ahead made it too long."""
    return not lifetime // 2 < tuf.millis(part.signed.expires) - now <= lifetime + _CLOCK_SKEW


def _next(before: Metadata[Snapshot] | Metadata[Timestamp] | None, now: int) -> int:
    return max(before.signed.version + 1 if before is not None else 1, now // 1000)
