"""The TUF client workflow (The Update Framework, specification 1.0, section 5). No I/O.

The steps run in this order, all with the same ``now``:

1. *Root.* Starting from the trusted version, each next root must be exactly one higher, and signed by a threshold of
   both the old *and* the new keys. Only the expiry of the last root in the chain counts.
2. If that rotated a timestamp or snapshot key, the earlier timestamp and snapshot are discarded. The key's holder may
   have pushed their versions to the maximum (a fast-forward attack).
3. *Timestamp*: signed, not older than the current one, not expired. The same version again is accepted as unchanged.
4. *Snapshot*: the bytes that the timestamp names; signed, not expired; no file that was listed is gone or older.
5. *Targets*: what the snapshot names, byte for byte; signed, not expired, not below the `TargetsFloor`. TUF's own
   rollback check needs the previous snapshot, which a new member lacks and step 2 discards.
6. *Files*: length, then hash; then they are parsed.

A failure changes nothing, except that a newer root counts at once, because it may have removed a stolen key. The broker
is only a mirror. If it withholds metadata, the timestamp expires, which `Verifier.check_plan` detects.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from fleetfed.shared.clock import Milliseconds, format_time
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError, TooOldError
from fleetfed.shared.schema import MUST_UNDERSTAND_KEY
from fleetfed.shared.trust import files, tuf
from fleetfed.shared.trust.checkpoint import TargetsFloor, TrustCheckpoint
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.trust.tuf import Metadata, Root, Snapshot, Targets, Timestamp, metadata_error
from fleetfed.shared.trust.verifier import Authority, Trust
from fleetfed.shared.version import AUTHORITY_FORMAT_VERSION
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.trust import MAX_BUNDLE_BYTES, MAX_ROOT_METADATA_BYTES, TrustBundle

_Part = Metadata[Root] | Metadata[Targets] | Metadata[Snapshot] | Metadata[Timestamp]


@dataclass(frozen=True, slots=True)
class _Current:
    """The current timestamp and snapshot, whose versions are the minimum for the next ones."""

    timestamp: Metadata[Timestamp]
    snapshot: Metadata[Snapshot]


class TrustSet:
    """The trust metadata of one member, with its update rules.

    Args:
        root: the root that the member received at enrollment, or a later one that it stored.

    Attributes:
        root: the latest trusted root.
        bundle: the last bundle that was accepted; empty for none.
        trust: the bundle's verified content; None without a bundle. If ``expires`` is 0, it is not known to be current.

    Raises:
        RemoteProtocolError: `BAD_METADATA`: the root is corrupt, or not signed by its own keys.
    """

    def __init__(self, root: bytes) -> None:
        self._root = _first_root(root)
        self.root = root
        self.bundle = b""
        self.trust: Trust | None = None
        self._current: _Current | None = None
        self._known_roots = [_digest_of(self._root)]
        self._floor = TargetsFloor()

    @classmethod
    def resume(cls, checkpoints: Sequence[TrustCheckpoint]) -> TrustSet:
        """Combine checkpoints of one fleet: the latest root, the highest floor, and the first bundle that meets both.

        Raises:
            RemoteProtocolError: `BAD_METADATA`: a root is corrupt.
        """
        by_age = sorted(checkpoints, key=lambda checkpoint: tuf.parse(Root, checkpoint.root).signed.version)
        resumed = cls(by_age[-1].root)
        earlier_roots = {root for checkpoint in checkpoints for root in checkpoint.known_roots}.difference(
            resumed._known_roots
        )
        resumed._known_roots[:0] = sorted(earlier_roots)
        for checkpoint in checkpoints:
            if resumed._floor_applies(checkpoint.floor) and checkpoint.floor.version > resumed._floor.version:
                resumed._floor = checkpoint.floor
        for checkpoint in checkpoints:
            with suppress(RemoteProtocolError):
                resumed.load(checkpoint.bundle)
                break
        return resumed

    def checkpoint(self) -> TrustCheckpoint:
        """Return what `resume` needs to continue from here."""
        return TrustCheckpoint(
            root=self.root, known_roots=tuple(self._known_roots), floor=self._floor, bundle=self.bundle
        )

    def load_pinned(self, data: bytes) -> None:
        """Load an identity's bundle as `load` does. The invitation also vouches for the roots before the pinned one."""
        earlier_roots = decode_stored(data)[0].roots[: self._root.signed.version - 1]
        self._known_roots[:0] = [_digest_of(tuf.parse(Root, root)) for root in earlier_roots]
        self.load(data)

    def load(self, data: bytes) -> None:
        """Load a bundle that was stored, or that came with the identity, whether or not it has expired.

        If this version does not understand the bundle, `Trust.too_old` is set. Older metadata is still rejected.

        Raises:
            RemoteProtocolError: the bundle does not match the trusted root, or is below the floor.
        """
        bundle, unknown = decode_stored(data)
        self._follow_root_chain(bundle.roots)
        self._adopt_stored(data, bundle)
        if unknown and self.trust is not None:
            self.trust = replace(self.trust, too_old=unknown)

    def update(self, data: bytes, *, now: Milliseconds) -> bool:
        """Apply a received bundle, and return whether anything is new.

        Args:
            data: the encoded bundle.
            now: unix milliseconds.

        Raises:
            RemoteProtocolError: `TOO_LARGE`, `MALFORMED`, `UNKNOWN_VERSION`, `BAD_METADATA` or
                `STALE_TRUST`; only the root may have changed.
        """
        codec.check_format(
            data, description="the trust metadata", expected=AUTHORITY_FORMAT_VERSION, limit=MAX_BUNDLE_BYTES
        )
        bundle = _decode(data)
        before = self._root.signed.version
        try:
            self._follow_root_chain(bundle.roots)
            _check_expiry(self._root, "root", now)
            timestamp = self._timestamp(bundle)
            old = self._current
            same_root = self._root.signed.version == before
            if same_root and old is not None and timestamp.signed.version == old.timestamp.signed.version:
                return False
            current, trust = self._verify(timestamp, bundle, now)
        except RemoteProtocolError:
            if self._root.signed.version != before:
                self._revalidate()
            raise
        self._current = current
        self.trust = trust
        self._keep_bundle(data, bundle)
        return True

    # --- Root ---------------------------------------------------------------------------------------------------------

    def _follow_root_chain(self, roots: tuple[bytes, ...]) -> None:
        """Follow the chain of roots to its end. Each valid step takes effect, even if a later one fails."""
        for data in roots[self._root.signed.version :]:
            old = self._root
            new = tuf.parse(Root, data)
            if new.signed.version != old.signed.version + 1:
                raise metadata_error(
                    f"expected version {old.signed.version + 1} of the root metadata, found version "
                    f"{new.signed.version}"
                )
            tuf.verify(new, old.signed, Root.type)
            tuf.verify(new, new.signed, Root.type)
            for role in (Timestamp.type, Snapshot.type):
                if tuf.keys_of(old.signed, role).keys() - tuf.keys_of(new.signed, role).keys():
                    self._current = None
            self._root = new
            self.root = data
            self._known_roots.append(_digest_of(new))
            if not self._floor_applies(self._floor):
                # Discard the snapshot too, because it would keep enforcing the floor's targets version.
                self._current = None
                self._floor = TargetsFloor()

    def _floor_applies(self, floor: TargetsFloor) -> bool:
        return floor.holds_under(self._root.signed.roles[Targets.type].keyids)

    def _revalidate(self) -> None:
        """Keep only the current metadata that is still valid under a newer root."""
        if self.bundle:
            try:
                self.load(self.bundle)
                return
            except RemoteProtocolError:
                pass
        self._current = None
        if self.trust is not None:
            self.trust = self.trust.outdated()

    def _adopt_stored(self, data: bytes, bundle: TrustBundle) -> None:
        try:
            self._current, self.trust = self._verify(self._timestamp(bundle), bundle, None)
        except RemoteProtocolError:
            # The coordinator has not signed yet, or its keys were rotated since. The owners' metadata is still valid.
            targets = self._signed_targets(bundle.targets)
            self._current, self.trust = None, self._trust(bundle, targets, None)
        self._keep_bundle(data, bundle)

    def _keep_bundle(self, data: bytes, bundle: TrustBundle) -> None:
        """Keep a verified bundle, and raise the floor to its targets."""
        self.bundle = data
        targets = tuf.parse(Targets, bundle.targets)
        if targets.signed.version > self._floor.version:
            result = self._root.signed.get_verification_result(Targets.type, targets.signed_bytes, targets.signatures)
            self._floor = TargetsFloor(
                version=targets.signed.version,
                keys=tuple(sorted(result.signed | result.unsigned)),
                signers=tuple(sorted(result.signed)),
                threshold=result.threshold,
            )

    # --- Everything else ----------------------------------------------------------------------------------------------

    def _timestamp(self, bundle: TrustBundle) -> Metadata[Timestamp]:
        """Return the timestamp, if it is signed and not older than the current one."""
        old = self._current
        timestamp = tuf.parse(Timestamp, bundle.timestamp)
        tuf.verify(timestamp, self._root.signed, Timestamp.type)
        if old is not None:
            _check_not_older("timestamp", timestamp.signed.version, old.timestamp.signed.version)
            snapshot_version = timestamp.signed.snapshot_meta.version
            _check_not_older(
                "snapshot listed in the timestamp", snapshot_version, old.timestamp.signed.snapshot_meta.version
            )
        return timestamp

    def _verify(
        self, timestamp: Metadata[Timestamp], bundle: TrustBundle, now: Milliseconds | None
    ) -> tuple[_Current, Trust]:
        """Verify all parts that the timestamp names; without ``now``, expiry is not checked."""
        root = self._root.signed
        old = self._current
        _check_expiry(timestamp, "timestamp", now)
        tuf.check_file(timestamp.signed.snapshot_meta, bundle.snapshot, "snapshot")
        snapshot = tuf.parse(Snapshot, bundle.snapshot)
        tuf.verify(snapshot, root, Snapshot.type)
        _check_version("snapshot", snapshot.signed.version, timestamp.signed.snapshot_meta.version)
        listed = snapshot.signed.meta
        if old is not None:
            for name, meta in old.snapshot.signed.meta.items():
                if name not in listed:
                    raise metadata_error(
                        f"the snapshot metadata (version {snapshot.signed.version}) no longer lists {name}"
                    )
                _check_not_older(f"{name} listed in the snapshot", listed[name].version, meta.version)
        _check_expiry(snapshot, "snapshot", now)

        targets = self._targets(snapshot, bundle.targets, now)
        current = _Current(timestamp, snapshot)
        return current, self._trust(bundle, targets, current)

    def _targets(self, snapshot: Metadata[Snapshot], data: bytes, now: Milliseconds | None) -> Metadata[Targets]:
        """Return the targets, if they are the ones that the snapshot lists."""
        name = tuf.TARGETS_METADATA_FILE
        meta = snapshot.signed.meta.get(name)
        if meta is None:
            raise metadata_error(f"the snapshot does not list {name}")
        tuf.check_file(meta, data, name)
        targets = self._signed_targets(data)
        _check_version(name, targets.signed.version, meta.version)
        _check_expiry(targets, Targets.type, now)
        return targets

    def _signed_targets(self, data: bytes) -> Metadata[Targets]:
        """Return the targets, if the owners signed them and they are not below the floor."""
        targets = tuf.parse(Targets, data)
        tuf.verify(targets, self._root.signed, Targets.type)
        if targets.signed.version < self._floor.version:
            raise metadata_error(
                f"the targets metadata (version {targets.signed.version}) is older than the active version "
                f"({self._floor.version}). Run `fleetfed keys publish` with the latest copy of the key directory"
            )
        return targets

    def _trust(self, bundle: TrustBundle, targets: Metadata[Targets], current: _Current | None) -> Trust:
        for path, target in targets.signed.targets.items():
            if path not in bundle.files:
                raise metadata_error(f"{path} is missing")
            tuf.check_file(target, bundle.files[path], path)
        policy, authorities, too_old = parse_files({path: bundle.files[path] for path in targets.signed.targets})
        parts: dict[str, _Part] = {
            Root.type: self._root,
            Targets.type: targets,
        }
        issued = revocations = 0
        owners_expiry = min(tuf.to_unix_ms(part.signed.expires) for part in parts.values())
        if current is not None:
            parts |= {Snapshot.type: current.snapshot, Timestamp.type: current.timestamp}
            issued = _issued_at(current.timestamp, owners_expiry)
            revocations = _revocation_list_version(current.timestamp)
        expiries = {name: tuf.to_unix_ms(part.signed.expires) for name, part in parts.items()}
        return Trust(
            policy=policy,
            authorities=authorities,
            coordinators=frozenset(tuf.keys_of(targets.signed, tuf.ROUNDS_ROLE)),
            revocations=revocations,
            versions={name: part.signed.version for name, part in parts.items()},
            expiries=expiries,
            expires=min(expiries.values()) if current is not None else 0,
            issued=issued,
            too_old=too_old,
        )


def roots_of(bundle: bytes) -> tuple[bytes, ...]:
    """Return the versions of the root in a bundle, oldest first and not verified.

    Raises:
        RemoteProtocolError: it is not a bundle.
    """
    return _decode(bundle).roots


def _decode(data: bytes) -> TrustBundle:
    return codec.decode(TrustBundle, data, limit=MAX_BUNDLE_BYTES)


def decode_stored(data: bytes) -> tuple[TrustBundle, str]:
    """Return the known fields of a stored bundle, and a must-understand field that this version lacks, if any.

    Raises:
        RemoteProtocolError: it is corrupt.
    """
    try:
        return _decode(data), ""
    except TooOldError as error:
        table = codec.unpack(data, limit=MAX_BUNDLE_BYTES)
        table.pop(MUST_UNDERSTAND_KEY, None)
        return _decode(codec.encode(table)), error.unknown


def _first_root(data: bytes) -> Metadata[Root]:
    if len(data) > MAX_ROOT_METADATA_BYTES:
        raise RemoteProtocolError(
            RejectReason.TOO_LARGE,
            f"the root metadata is {len(data)} bytes, but the limit is {MAX_ROOT_METADATA_BYTES}",
        )
    root = tuf.parse(Root, data)
    tuf.verify(root, root.signed, Root.type)
    return root


def _digest_of(root: Metadata[Root]) -> bytes:
    # Hash only the signed content. Whoever delivers a root can change its JSON formatting and its signatures.
    return digest(root.signed_bytes)


def _check_expiry(part: _Part, name: str, now: Milliseconds | None) -> None:
    if now is not None and now >= tuf.to_unix_ms(part.signed.expires):
        raise RemoteProtocolError(
            RejectReason.STALE_TRUST,
            f"the {name} metadata (version {part.signed.version}) expired on "
            f"{format_time(tuf.to_unix_ms(part.signed.expires))} (this machine's clock reads {format_time(now)})",
        )


def _check_not_older(description: str, version: int, active_version: int) -> None:
    if version < active_version:
        raise metadata_error(f"{description}: version {version} is older than the active version ({active_version})")


def _check_version(description: str, version: int, expected_version: int) -> None:
    if version != expected_version:
        raise metadata_error(f"{description}: expected version {expected_version}, found version {version}")


def _issued_at(timestamp: Metadata[Timestamp], owners_expiry: Milliseconds) -> Milliseconds:
    """Return when the timestamp was signed; 0 if it does not state a valid time.

    A member without a clock starts from this time. A thief of the timestamp key must not move it past
    ``owners_expiry``, the expiry of the owners' metadata. At a later time every certificate might have expired, and
    then no gateway could set the time back.
    """
    issued_at = timestamp.signed.unrecognized_fields.get(tuf.ISSUED_AT_FIELD, 0)
    latest = min(owners_expiry, tuf.to_unix_ms(timestamp.signed.expires))
    return issued_at if type(issued_at) is int and 0 <= issued_at <= latest else 0


def _revocation_list_version(timestamp: Metadata[Timestamp]) -> int:
    """Return the version of the revocation list that the timestamp names; 0 if it names no valid one."""
    version = timestamp.signed.unrecognized_fields.get(tuf.REVOCATIONS_VERSION_FIELD, 0)
    return version if type(version) is int else 0


def parse_files(contents: dict[str, bytes]) -> tuple[Policy, tuple[Authority, ...], str]:
    """Return the `Trust` fields ``policy``, ``authorities`` and ``too_old`` from a bundle's files.

    Raises:
        RemoteProtocolError: `BAD_METADATA`.
    """
    authorities: tuple[Authority, ...] = ()
    try:
        text = contents.get(files.POLICY_FILE, b"").decode()
        policy, too_old = files.parse_signed(files.build_policy, text, where=files.POLICY_FILE)
        if files.AUTHORITIES_FILE in contents:
            text = contents[files.AUTHORITIES_FILE].decode()
            authorities, unknown = files.parse_signed(files.build_authorities, text, where=files.AUTHORITIES_FILE)
            too_old = too_old or unknown
    except (ConfigError, UnicodeDecodeError) as error:
        raise metadata_error(str(error)) from error
    return policy, authorities, too_old
