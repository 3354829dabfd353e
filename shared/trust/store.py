"""Trust metadata on disk, initialized from the identity directory and updated by the coordinator."""

from __future__ import annotations

import contextlib
import importlib
import logging
import sys
import threading
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypedDict

from fleetfed.shared.clock import DAY_MS, Milliseconds
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError, UnreadableStateError
from fleetfed.shared.system.files import add_checksum, strip_checksum, write_atomic
from fleetfed.shared.trust.checkpoint import TrustCheckpoint
from fleetfed.shared.trust.expiry import EXPIRY_NOTICE_MS
from fleetfed.shared.trust.identity import BUNDLE_FILE, ROOT_FILE, TRUST_DIRECTORY, Identity
from fleetfed.shared.trust.keys import CORRUPT_IDENTITY_REMEDY
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.trust.verifier import Trust, Verifier
from fleetfed.shared.version import AUTHORITY_FORMAT_VERSION
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import KeyId
from fleetfed.shared.wire.trust import MAX_BUNDLE_BYTES

if TYPE_CHECKING:
    from fleetfed.shared.trust.metadata import TrustSet

_log = logging.getLogger(__name__)

NOTICE_MS_BY_ROLE: Final = {"root": EXPIRY_NOTICE_MS, "targets": EXPIRY_NOTICE_MS, "snapshot": DAY_MS, "timestamp": 0}
"""Warnings begin this long before a role's expiry. The coordinator renews snapshot and timestamp itself."""


class TrustFacts(TypedDict):
    """The trust metadata as status files describe it."""

    versions: dict[str, int]
    expiries: dict[str, int]
    policy: int
    expires: int
    stale: bool
    warnings: list[str]


class TrustStore:
    """The trust metadata of one process: kept on disk, and installed in its verifier.

    Args:
        path: the state file; created on the first save. If it is corrupt, it is restored from ``path.copy``.
        identity: provides the pinned root and a bundle. Nothing older than these or the state file is accepted.
        verifier: receives the verified metadata.

    Attributes:
        bundle_at_start: the bundle that the state file had, even if the identity's is newer; empty for none.

    Raises:
        ConfigError: the identity's root is corrupt, or its bundle is corrupt and the state file has another root.
        UnreadableStateError: the state file is not accessible, needs a newer FleetFed, or is corrupt along with its
            copy.
    """

    def __init__(self, path: Path, identity: Identity, verifier: Verifier) -> None:
        self._path = path
        self._verifier = verifier
        from_identity = _identity_checkpoint(identity.root, identity.bundle)
        on_disk = _read_and_repair(path)
        saved = [checkpoint for checkpoint in on_disk if checkpoint.is_same_fleet(from_identity)]
        if on_disk and not saved and identity.bundle and not from_identity.bundle:
            # Only the bundle's earlier roots can show that the state file is this fleet's.
            raise ConfigError(
                f"the identity directory's {TRUST_DIRECTORY}/{BUNDLE_FILE} is invalid; {CORRUPT_IDENTITY_REMEDY}"
            )
        self.bundle_at_start = saved[0].bundle if saved else b""
        self._set = _trust_set().resume([*saved, from_identity])
        self._copied_keys_and_policy: tuple[bytes, int] | None = None
        saved_version = max((checkpoint.floor.version for checkpoint in saved), default=0)
        if self._set.checkpoint().floor.version > saved_version:
            # Save the floor now, because an older identity may replace this one before any bundle arrives.
            self._save()
        self._install()

    @property
    def bundle(self) -> bytes:
        """The last good bundle that is known to be current, as it was received; empty for none."""
        return self._set.bundle if self.trust is not None and self.trust.expires else b""

    @property
    def last_bundle(self) -> bytes:
        """The last good bundle, whether or not it is known to be current; empty for none."""
        return self._set.bundle

    @property
    def trust(self) -> Trust | None:
        """The current trust metadata; None if the identity's bundle is corrupt and no other has arrived."""
        return self._set.trust

    @property
    def coordinators(self) -> frozenset[KeyId]:
        """The coordinators' keys; empty until metadata has been verified."""
        return self.trust.coordinators if self.trust is not None else frozenset()

    def apply_bundle(self, data: bytes, *, now: Milliseconds) -> bool:
        """Apply a bundle, and return whether it is new. A new one is then durable and active.

        Raises:
            RemoteProtocolError: the bundle is rejected.
        """
        trust = self._set
        root = trust.root
        try:
            is_new = trust.update(data, now=now + self._verifier.expiry_lead())
        except RemoteProtocolError:
            if trust.root != root:
                self._save()
            raise
        if is_new:
            self._save()
        return is_new

    @property
    def issued(self) -> Milliseconds:
        """The time at which the last verified timestamp was signed, in unix milliseconds."""
        return self.trust.issued if self.trust is not None else 0

    def status(self, now: Milliseconds) -> TrustFacts:
        """Return versions, expiry and warnings for status files."""
        trust = self.trust or Trust()
        now += self._verifier.expiry_lead()
        return {
            "versions": trust.versions,
            "expiries": trust.expiries,
            "policy": trust.policy.version,
            "expires": trust.expires,
            "stale": now >= trust.expires,
            "warnings": warnings(trust, now),
        }

    def _save(self) -> None:
        checkpoint = self._set.checkpoint()
        content = add_checksum(codec.encode(checkpoint))
        # The copy is written first, so it never has older keys. To spare the flash, it is not rewritten for a new
        # timestamp alone.
        keys_and_policy = checkpoint.root, checkpoint.floor.version
        if keys_and_policy != self._copied_keys_and_policy:
            write_atomic(_copy_of(self._path), content, mode=0o600)
            self._copied_keys_and_policy = keys_and_policy
        write_atomic(self._path, content, mode=0o600)
        self._install()

    def _install(self) -> None:
        # Without metadata, install an empty `Trust`, which lists no coordinator. A verifier without any `Trust` would
        # accept every coordinator's certificate and so ignore the pinned root.
        self._verifier.install(self._set.trust or Trust())


def warnings(trust: Trust, now: Milliseconds) -> list[str]:
    """Return a line for each key holder who has to sign again soon."""
    if not trust.expires:
        return ["the trust metadata may be stale: no timestamp has arrived from the coordinator yet"]
    return [text for role, expires_at in trust.expiries.items() if (text := _warning(role, expires_at - now))]


def _warning(role: str, remaining_ms: int) -> str:
    if remaining_ms > NOTICE_MS_BY_ROLE[role]:
        return ""
    remedy = {
        "root": "run `fleetfed keys renew-metadata`",
        "targets": "run `fleetfed keys renew-metadata`",
    }.get(role, "check that the coordinator is running and that the broker delivers its messages")
    days = (
        f"expires in {remaining_ms / DAY_MS:.1f} days"
        if remaining_ms > 0
        else f"expired {-remaining_ms / DAY_MS:.1f} days ago, so all rounds are rejected"
    )
    return f"{role} {days}; {remedy}"


def _copy_of(path: Path) -> Path:
    return path.with_name(f"{path.name}.copy")


def peek_policy(path: Path, identity: Path) -> Policy | None:
    """Return the newest policy in a state file and an identity directory; None if neither has a valid one.

    This opens no key and writes nothing. The result is only for messages to people, because it may have expired.
    """
    sources = []
    with contextlib.suppress(OSError):
        directory = identity / TRUST_DIRECTORY
        sources.append(((directory / ROOT_FILE).read_bytes(), (directory / BUNDLE_FILE).read_bytes()))
    with contextlib.suppress(OSError, UnreadableStateError):
        if checkpoint := _read(path):
            sources.append((checkpoint.root, checkpoint.bundle))
    policies = []
    for root, bundle in sources:
        with contextlib.suppress(RemoteProtocolError):
            metadata = _trust_set()(root)
            metadata.load(bundle)
            if metadata.trust is not None:
                policies.append(metadata.trust.policy)
    return max(policies, key=lambda policy: policy.version, default=None)


def read_intact(path: Path) -> bytes | None:
    """Return the bytes of a state file, or of its copy if the file is corrupt; None if neither is intact."""
    for source in (path, _copy_of(path)):
        with contextlib.suppress(FileNotFoundError):
            content = source.read_bytes()
            if strip_checksum(content) is not None:
                return content
    return None


def _identity_checkpoint(root: bytes, bundle: bytes) -> TrustCheckpoint:
    """Verify the trust metadata of an identity directory."""
    try:
        metadata = _trust_set()(root)
    except RemoteProtocolError as error:
        raise ConfigError(
            f"the identity directory's {TRUST_DIRECTORY}/{ROOT_FILE} is invalid: {error}; {CORRUPT_IDENTITY_REMEDY}"
        ) from error
    if bundle:
        try:
            metadata.load_pinned(bundle)
        except RemoteProtocolError as error:
            _log.warning(
                "ignoring the identity directory's trust metadata; the coordinator will send a newer version: %s", error
            )
    return metadata.checkpoint()


def _read_and_repair(path: Path) -> list[TrustCheckpoint]:
    """Return the checkpoints in both the state file and its copy. A restored state file can be older than the copy."""
    try:
        intact = read_intact(path)
        needs_repair = not path.exists() or path.read_bytes() != intact
    except PermissionError as error:
        raise _unreadable(Path(error.filename or path), error) from error
    if intact is not None and needs_repair:
        _log.warning("%s is corrupt or missing, and is restored from its copy", path)
        write_atomic(path, intact)
    checkpoints = [_read(path)]
    # The next save replaces an unreadable copy.
    with contextlib.suppress(UnreadableStateError):
        checkpoints.append(_read(_copy_of(path)))
    return [checkpoint for checkpoint in checkpoints if checkpoint is not None]


def _trust_set() -> type[TrustSet]:
    import_tuf()
    from fleetfed.shared.trust.metadata import TrustSet

    return TrustSet


_import_lock = threading.Lock()


def import_tuf() -> None:
    """Import TUF's reader without its optional libraries, unless the process has `cryptography` already.

    securesystemslib would import them where they are installed. libsodium checks our signatures, so they would only
    waste memory: 7 MB for `cryptography` alone.
    """
    # Devices that share a process start in threads, and must not see each other's changes to `sys.modules`.
    with _import_lock:
        if "cryptography" in sys.modules:
            return
        unwanted = {"cryptography", "asn1crypto", "pkcs11"} - sys.modules.keys()
        # An entry of None is how Python records that a module cannot be imported.
        sys.modules.update(dict.fromkeys(unwanted))  # type: ignore[arg-type]
        try:
            importlib.import_module("securesystemslib.signer")
        finally:
            for name in unwanted:
                del sys.modules[name]


def _has_other_format(bundle: bytes) -> bool:
    try:
        codec.check_format(
            bundle, description="the trust metadata", expected=AUTHORITY_FORMAT_VERSION, limit=MAX_BUNDLE_BYTES
        )
    except RemoteProtocolError as error:
        return error.reason is RejectReason.UNKNOWN_VERSION
    return False


def _read(path: Path) -> TrustCheckpoint | None:
    try:
        content = strip_checksum(path.read_bytes())
        if content is None:
            raise RemoteProtocolError(RejectReason.MALFORMED, "its checksum does not match")
        checkpoint = codec.decode(TrustCheckpoint, content, limit=len(content))
    except FileNotFoundError:
        return None
    except (PermissionError, RemoteProtocolError) as error:
        raise _unreadable(path, error) from error
    return replace(checkpoint, bundle=b"") if _has_other_format(checkpoint.bundle) else checkpoint


def _unreadable(path: Path, cause: Exception) -> UnreadableStateError:
    remedy = (
        "Delete it to start from the identity's metadata. Replaced keys and older policies then count again, until "
        "the fleet's current metadata arrives"
    )
    return UnreadableStateError.caused_by(cause, f"the trust metadata in {path}", path, if_corrupt=remedy)
