"""Trust metadata on disk, initialized from the identity directory and updated by the coordinator."""

from __future__ import annotations

import contextlib
import importlib
import logging
import sys
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, TypedDict

from fleetfed.shared.clock import DAY
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError, UnreadableStateError
from fleetfed.shared.schema import Length
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.expiry import NOTICE
from fleetfed.shared.trust.identity import BUNDLE_FILE, ROOT_FILE, TRUST_DIRECTORY, Identity
from fleetfed.shared.trust.keys import REPAIR
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.trust.verifier import Trust, Verifier
from fleetfed.shared.version import FORMAT
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import KeyId, digest
from fleetfed.shared.wire.fields import Bytes32
from fleetfed.shared.wire.trust import MAX_BUNDLE, MAX_ROOT

if TYPE_CHECKING:
    from fleetfed.shared.trust.metadata import TrustSet

_log = logging.getLogger(__name__)

WARN_BEFORE: Final = {"root": NOTICE, "targets": NOTICE, "snapshot": DAY, "timestamp": 0}
"""Time before a role's expiry at which warnings begin, in milliseconds; the coordinator renews the last two itself."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _SavedTrust:
    """The state file.

    Attributes:
        pinned: digest of the root in the identity directory; with one of another chain this file is void.
        root, bundle: as in `TrustSet`.
    """

    pinned: Bytes32
    root: Annotated[bytes, Length(1, MAX_ROOT)]
    bundle: Annotated[bytes, Length(0, MAX_BUNDLE)] = b""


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
        path: the state file; made when there is something to keep. ``path.copy`` replaces it if it is corrupt.
        identity: names the pinned root, and a bundle to begin with.
        verifier: receives the verified metadata.

    Raises:
        ConfigError: the identity's root is corrupt.
        UnreadableStateError: the state file is closed to this account, newer, or corrupt like its copy.
    """

    def __init__(self, path: Path, identity: Identity, verifier: Verifier) -> None:
        self._path = path
        self._pinned = digest(identity.root)
        self._verifier = verifier
        self._set = _open_or_restore(path, identity, self._pinned)
        self._copied: tuple[bytes, int] | None = None
        self._install()

    @property
    def bundle(self) -> bytes:
        """The last good bundle that is known to be current, as it was received; empty for none."""
        return self._set.bundle if self.trust is not None and self.trust.expires else b""

    @property
    def kept(self) -> bytes:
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

    def take(self, data: bytes, *, now: int) -> bool:
        """Apply a bundle, and return whether it is new. A new one is then durable and active.

        Raises:
            RemoteProtocolError: the bundle is rejected.
        """
        trust = self._set
        root = trust.root
        try:
            news = trust.update(data, now=now + self._verifier.expiry_lead())
        except RemoteProtocolError:
            if trust.root != root:
                # The new root may have replaced the keys of the last bundle, which would then look corrupt.
                self._save(trust.bundle if _is_valid(trust.bundle, trust.root) else b"")
            raise
        if news:
            self._save(trust.bundle)
        return news

    @property
    def issued(self) -> int:
        """The time at which the last verified timestamp was signed, in unix milliseconds."""
        return self.trust.issued if self.trust is not None else 0

    def status(self, now: int) -> TrustFacts:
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

    def _save(self, bundle: bytes) -> None:
        kept = _SavedTrust(pinned=self._pinned, root=self._set.root, bundle=bundle)
        # The copy is written first, so it never has older keys. A new timestamp alone is not worth the flash writes.
        keys_and_policy = kept.root, self.trust.versions.get("targets", 0) if self.trust else 0
        if keys_and_policy != self._copied:
            write_atomic(_copy_of(self._path), codec.encode(kept))
            self._copied = keys_and_policy
        write_atomic(self._path, codec.encode(kept))
        self._install()

    def _install(self) -> None:
        # Before the first metadata no key counts as a coordinator's: a pinned root is never ignored.
        self._verifier.install(self._set.trust or Trust())


def warnings(trust: Trust, now: int) -> list[str]:
    """Return a line for each key holder who has to sign again soon; empty if none has."""
    if not trust.expires:
        return ["the trust metadata may be stale: no timestamp has arrived from the coordinator yet"]
    return [text for role, at in trust.expiries.items() if (text := _warning(role, at - now))]


def _warning(role: str, left: int) -> str:
    if left > WARN_BEFORE[role]:
        return ""
    remedy = {
        "root": "run `fleetfed keys renew-metadata`",
        "targets": "run `fleetfed keys renew-metadata`",
    }.get(role, "check that the coordinator is running and that the broker delivers its messages")
    days = (
        f"expires in {left / DAY:.1f} days"
        if left > 0
        else f"expired {-left / DAY:.1f} days ago, so all rounds are rejected"
    )
    return f"{role} {days}; {remedy}"


def _copy_of(path: Path) -> Path:
    return path.with_name(f"{path.name}.copy")


def peek_policy(path: Path, identity: Path) -> Policy | None:
    """Return the newest policy in a state file and an identity directory; None if neither has a valid one.

    This opens no key and writes nothing. The result is only for messages to people, because it may have expired.
    """
    import_tuf()
    from fleetfed.shared.trust.metadata import TrustSet

    sources = []
    with contextlib.suppress(OSError):
        directory = identity / TRUST_DIRECTORY
        sources.append(((directory / ROOT_FILE).read_bytes(), (directory / BUNDLE_FILE).read_bytes()))
    with contextlib.suppress(OSError, UnreadableStateError):
        if kept := _read(path):
            sources.append((kept.root, kept.bundle))
    policies = []
    for root, bundle in sources:
        with contextlib.suppress(RemoteProtocolError):
            metadata = TrustSet(root)
            metadata.load(bundle)
            if metadata.trust is not None:
                policies.append(metadata.trust.policy)
    return max(policies, key=lambda each: each.version, default=None)


def _open_or_restore(path: Path, identity: Identity, pinned: bytes) -> TrustSet:
    """Open the state file. If it is corrupt, restore it from its copy, so that nobody has to visit the machine."""
    try:
        return _open(path, identity, pinned)
    except UnreadableStateError as error:
        copy = _copy_of(path)
        if error.unknown or isinstance(error.__cause__, OSError) or not copy.exists():
            raise
        try:
            trust = _open(copy, identity, pinned)
        except UnreadableStateError:
            raise error from None
    _log.warning("%s is corrupt, and is restored from its copy", path)
    write_atomic(path, copy.read_bytes())
    return trust


def _open(path: Path, identity: Identity, pinned: bytes) -> TrustSet:
    import_tuf()
    from fleetfed.shared.trust.metadata import TrustSet

    try:
        fallback = TrustSet(identity.root)
    except RemoteProtocolError as error:
        raise ConfigError(
            f"the identity directory's {TRUST_DIRECTORY}/root.json is invalid: {error}; {REPAIR}"
        ) from error
    kept = _read(path)
    if kept is not None and _same_fleet(kept, identity, pinned):
        try:
            trust = fallback = TrustSet(kept.root)
            if kept.bundle and not _has_other_format(kept.bundle):
                trust.load(kept.bundle)
        except RemoteProtocolError as error:
            raise _unreadable(path, error) from error
        # An identity that was issued again may bring a newer root. The rest of its bundle is not current.
        with contextlib.suppress(RemoteProtocolError):
            trust.update(identity.bundle, now=0)
        if trust.trust is not None:
            return trust
    if identity.bundle:
        try:
            fallback.load(identity.bundle)
        except RemoteProtocolError as error:
            _log.warning(
                "ignoring the identity directory's trust metadata; the coordinator will send a newer version: %s", error
            )
    return fallback


_importing = threading.Lock()


def import_tuf() -> None:
    """Import TUF's reader without its optional libraries, unless the process has `cryptography` already.

    securesystemslib would import them where they are installed. libsodium checks our signatures, so they would only
    waste memory: 7 MB for `cryptography` alone.
    """
    # Devices that share a process start in threads, and must not see each other's entries.
    with _importing:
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


def _same_fleet(kept: _SavedTrust, identity: Identity, pinned: bytes) -> bool:
    """Return whether what was kept and what the identity pins are of one chain of roots."""
    return kept.pinned == pinned or identity.root in _roots(kept.bundle) or kept.root in _roots(identity.bundle)


def _is_valid(bundle: bytes, root: bytes) -> bool:
    from fleetfed.shared.trust.metadata import TrustSet

    try:
        TrustSet(root).load(bundle)
    except RemoteProtocolError:
        return False
    return True


def _has_other_format(bundle: bytes) -> bool:
    try:
        codec.check_format(bundle, what="the trust metadata", expected=FORMAT, limit=MAX_BUNDLE)
    except RemoteProtocolError as error:
        return error.reason is RejectReason.UNKNOWN_VERSION
    return False


def _roots(bundle: bytes) -> tuple[bytes, ...]:
    from fleetfed.shared.trust.metadata import decode_stored

    try:
        return decode_stored(bundle)[0].roots
    except RemoteProtocolError:
        return ()


def _read(path: Path) -> _SavedTrust | None:
    try:
        return codec.decode(_SavedTrust, path.read_bytes(), limit=MAX_BUNDLE + MAX_ROOT + 1024)
    except FileNotFoundError:
        return None
    except (PermissionError, RemoteProtocolError) as error:
        raise _unreadable(path, error) from error


def _unreadable(path: Path, cause: Exception) -> UnreadableStateError:
    remedy = (
        "Delete it to start from the identity's metadata. Replaced keys and older policies then count again, until "
        "the fleet's current metadata arrives"
    )
    return UnreadableStateError.caused_by(cause, f"the trust metadata in {path}", path, if_corrupt=remedy)
