"""Sign the online part of trust metadata, timestamp and snapshot, without access to the owners' keys.

Timestamp and snapshot are renewed after half of their validity, with keys from the coordinator's identity directory.
Their version numbers derive from the clock, so they keep increasing even if the coordinator loses its state. Before
publishing, the coordinator verifies all metadata just as a member would.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeVar

from fleetfed.cloud_coordinator.authority.keys import authoring
from fleetfed.cloud_coordinator.authority.keys.delivered import owners_part
from fleetfed.shared.clock import DAY_MS, Milliseconds
from fleetfed.shared.errors import ConfigError, TooOldError
from fleetfed.shared.trust import tuf
from fleetfed.shared.trust.identity import TRUST_DIRECTORY, Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.metadata import decode_stored, parse_files
from fleetfed.shared.trust.store import TrustStore
from fleetfed.shared.trust.tuf import Metadata, Root, Snapshot, Targets, Timestamp
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.trust import MAX_BUNDLE_BYTES, TrustBundle

_P = TypeVar("_P", Metadata[Snapshot], Metadata[Timestamp])

TIMESTAMP_LIFETIME_MS: Final = DAY_MS
TUF_SNAPSHOT_LIFETIME_MS: Final = 7 * DAY_MS
_MAX_CLOCK_SKEW_MS: Final = 60_000
_METADATA_RENEWAL_RETRY_DELAY_MS: Final = 600_000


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
        # Use the stored bundle even if the identity has newer targets: the next timestamp must exceed the stored one.
        self._parts, self._unknown_field = decode_stored(store.bundle or store.bundle_at_start or identity.bundle)
        self.due = 0
        """When `renew` must be called, in unix milliseconds."""

    @property
    def bundle(self) -> bytes:
        """The published bundle."""
        return self.store.bundle

    def is_due(self, now: Milliseconds) -> bool:
        """Return whether `renew` must be called: `due` has passed, or the clock was set back since it was computed."""
        return not self.due - TIMESTAMP_LIFETIME_MS <= now < self.due

    def start(self, *, now: Milliseconds) -> bool:
        """Load the metadata from the identity directory, which an operator may have replaced, and sign it.

        Raises:
            RemoteProtocolError: the owners' part is invalid or has expired.
            ConfigError: the identity directory lacks keys that the root lists.
        """
        return self.offer(self._initial, now=now) if self.is_behind(self._initial) else self.renew(now=now)

    def is_behind(self, data: bytes) -> bool:
        """Return whether a bundle claims a newer root or newer targets; `offer` verifies it.

        Raises:
            RemoteProtocolError: the bundle does not parse.
        """
        offered = _decode(data)
        current = self._parts
        return _targets_version(offered.targets) > _targets_version(current.targets) or len(offered.roots) > len(
            current.roots
        )

    def offer(self, data: bytes, *, now: Milliseconds) -> bool:
        """Accept metadata from the owners, sign it as current, and activate it.

        Args:
            data: a `TrustBundle`; only what the owners signed is used.
            now: unix milliseconds.

        Raises:
            RemoteProtocolError: the metadata is invalid, or older than the active one. A valid new root may have been
                stored anyway.
            ConfigError: the identity directory lacks keys that its root lists.
        """
        new = owners_part(_decode(data), known_roots=self._parts.roots)
        if unknown := parse_files(new.files)[2]:
            raise tuf.metadata_error(f"the coordinator is too old to understand {unknown}. Upgrade it first")
        return self._sign(new, now, fresh=True)

    def renew(self, *, now: Milliseconds) -> bool:
        """Sign the current metadata again if that is due; return whether anything changed.

        Raises:
            RemoteProtocolError: the owners' part has expired, or this version does not understand the bundle.
            ConfigError: the identity directory lacks keys that the root lists.
        """
        self.due = now + _METADATA_RENEWAL_RETRY_DELAY_MS
        if self._unknown_field:
            # Do not sign: encoding the bundle again would drop the unknown field for the whole fleet.
            raise TooOldError(self._unknown_field)
        return self._sign(self._parts, now, fresh=False)

    def _sign(self, parts: TrustBundle, now: Milliseconds, *, fresh: bool) -> bool:
        root = tuf.parse(Root, parts.roots[-1]).signed
        timestamp_key = self._key(root, Timestamp.type)
        snapshot_key = self._key(root, Snapshot.type)
        # Ignore metadata that a removed key signed. Its version number does not count either.
        timestamp_before = _signed_by(timestamp_key, self._timestamp())
        snapshot_before = _signed_by(snapshot_key, self._snapshot())
        if fresh or snapshot_before is None or _needs_renewal(snapshot_before, TUF_SNAPSHOT_LIFETIME_MS, now):
            listed = {tuf.TARGETS_METADATA_FILE: parts.targets}
            new_snapshot = authoring.snapshot(
                _next_version(snapshot_before, now), now + TUF_SNAPSHOT_LIFETIME_MS, listed
            )
            tuf.sign(new_snapshot, snapshot_key)
            snapshot = new_snapshot.to_bytes()
        elif (
            timestamp_before is None
            or _needs_renewal(timestamp_before, TIMESTAMP_LIFETIME_MS, now)
            or self._names_other_revocations()
        ):
            snapshot = parts.snapshot
        else:
            self.due = tuf.to_unix_ms(timestamp_before.signed.expires) - TIMESTAMP_LIFETIME_MS // 2
            return False
        new_timestamp = authoring.timestamp(
            _next_version(timestamp_before, now),
            now + TIMESTAMP_LIFETIME_MS,
            snapshot,
            issued=now,
            revocations=self._revocations(),
        )
        tuf.sign(new_timestamp, timestamp_key)
        signed = replace(parts, snapshot=snapshot, timestamp=new_timestamp.to_bytes())
        data = codec.encode(signed)
        if len(data) > MAX_BUNDLE_BYTES:
            raise tuf.metadata_error(
                f"the trust metadata is {len(data)} bytes, but the limit is {MAX_BUNDLE_BYTES} bytes"
            )
        self.store.apply_bundle(data, now=now)
        self._parts = signed
        self._unknown_field = ""
        self.due = now + TIMESTAMP_LIFETIME_MS // 2
        return True

    def _names_other_revocations(self) -> bool:
        """Return whether the timestamp names a revocation list other than the current one, as after a restore."""
        trust = self.store.trust
        return trust is not None and trust.revocations != self._revocations()

    def _timestamp(self) -> Metadata[Timestamp] | None:
        return tuf.parse(Timestamp, self._parts.timestamp) if self._parts.timestamp else None

    def _snapshot(self) -> Metadata[Snapshot] | None:
        return tuf.parse(Snapshot, self._parts.snapshot) if self._parts.snapshot else None

    def _key(self, root: Root, role: str) -> SigningKey:
        role_keys = tuf.keys_of(root, role)
        for path in sorted(self._directory.glob("*.key")):
            key = SigningKey.load(path)
            if key.id in role_keys:
                return key
        raise ConfigError(
            f"{self._directory} contains none of the {role} keys listed in the root metadata; copy the current key "
            f"from the owners' keys/trust/online directory and name it {role}.key"
        )


def _decode(data: bytes) -> TrustBundle:
    return codec.decode(TrustBundle, data, limit=MAX_BUNDLE_BYTES)


def _targets_version(targets: bytes) -> int:
    return tuf.parse(Targets, targets).signed.version


def _signed_by(key: SigningKey, part: _P | None) -> _P | None:
    return part if part is not None and key.id.hex() in part.signatures else None


def _needs_renewal(part: Metadata[Snapshot] | Metadata[Timestamp], lifetime: Milliseconds, now: Milliseconds) -> bool:
    """Return whether half of the lifetime is over, or the expiry is too late because a clock was ahead."""
    return not lifetime // 2 < tuf.to_unix_ms(part.signed.expires) - now <= lifetime + _MAX_CLOCK_SKEW_MS


def _next_version(previous: Metadata[Snapshot] | Metadata[Timestamp] | None, now: Milliseconds) -> int:
    return max(previous.signed.version + 1 if previous is not None else 1, now // 1000)
