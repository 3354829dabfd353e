"""Sign the fleet's current trust metadata, publish it, and warn before it expires."""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

from fleetfed.cloud_coordinator.authority.keys.online import OnlineTrust
from fleetfed.shared.clock import DAY_MS, Milliseconds
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.store import TrustFacts, TrustStore
from fleetfed.shared.trust.verifier import Verifier

_log = logging.getLogger(__name__)


class TrustPublisher:
    """The trust metadata of one fleet, as the coordinator signs and publishes it.

    Args:
        state: The coordinator's state directory.
        identity: The coordinator's key and certificate.
        directory: The coordinator's identity directory.
        verifier: The coordinator's verifier, which is given the active metadata.
        clock: Returns unix milliseconds.
        publish: Publishes a bundle as a retained message.

    Raises:
        ConfigError: The pinned root is corrupt.
    """

    def __init__(
        self,
        state: Path,
        identity: Identity,
        directory: Path,
        verifier: Verifier,
        *,
        clock: Callable[[], int],
        publish: Callable[[bytes], None],
    ) -> None:
        self._verifier = verifier
        self._key = identity.certificate.key_id
        self._clock = clock
        self._publish = publish
        self._last_warning_ms = -DAY_MS
        self.due: Milliseconds | None = None
        """When to call `timer`, in unix milliseconds, or None."""
        self.store = TrustStore(state / "trust.bin", identity, verifier)
        """The active metadata."""
        self._online = OnlineTrust(self.store, identity, directory, revocations=lambda: verifier.stored_list_version)

    def start(self) -> None:
        """Re-sign the metadata if that is due. Call this before the first message is verified.

        Raises:
            ConfigError: Keys are missing.
        """
        self._sign(self._online.start)
        if not self._verifier.is_coordinator(self._key):
            _log.error(
                "the owners do not list this coordinator's key, so the fleet rejects its messages. Ask them to list "
                "it, or start the coordinator with its current identity directory."
            )
        self._log_warnings()

    def timer(self) -> None:
        """Re-sign the metadata if that is due, and publish it."""
        if not self._online.is_due(self._clock()):
            return
        if self._sign(self._online.renew):
            self.publish()
        self._log_warnings()

    def publish(self) -> None:
        """Publish the active metadata."""
        if self._online.bundle:
            self._publish(self._online.bundle)

    def offer(self, bundle: bytes) -> TrustFacts:
        """Accept metadata that the owners signed, and publish it; return the new status.

        Raises:
            ConfigError: Keys are missing.
            RemoteProtocolError: The bundle is invalid. Nothing has changed, except that a newer root may be active.
        """
        self._online.offer(bundle, now=self._clock())
        self.due = self._online.due
        self.publish()
        return self.store.status(self._clock())

    def catch_up(self, bundle: bytes) -> bool:
        """Adopt the fleet's metadata if the part that the owners sign is newer. Return whether it was adopted.

        Raises:
            RemoteProtocolError: The bundle is invalid. Nothing has changed, except that a newer root may be active.
        """
        if not self._online.is_behind(bundle):
            return False
        try:
            self.offer(bundle)
        except ConfigError as error:
            # This error comes from a bundle that is not verified yet, so it must not stop the coordinator.
            _log.error("the fleet's newer trust metadata cannot be signed: %s", error)
            return False
        return True

    def _sign(self, work: Callable[..., bool]) -> bool:
        try:
            return work(now=self._clock())
        except RemoteProtocolError as error:
            _log.error("the trust metadata could not be renewed: %s", error)
            return False
        finally:
            self.due = self._online.due

    def _log_warnings(self) -> None:
        """Log once a day which metadata expires soon."""
        now = self._clock()
        if now - self._last_warning_ms >= DAY_MS:
            self._last_warning_ms = now
            for warning in self.store.status(now)["warnings"]:
                _log.warning("%s", warning)
