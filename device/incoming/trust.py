"""Keep the device's trust metadata and revocation lists current and durable."""

from __future__ import annotations

import logging
from collections.abc import Callable
from enum import Enum, auto

from fleetfed.device.incoming.receiver import DeviceReceiver
from fleetfed.device.storage.store import DeviceStore
from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.node.fleet_clock import FleetClock
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.trust.store import TrustFacts, TrustStore

_log = logging.getLogger(__name__)


class TrustChange(Enum):
    """A change of trust to which the device must react."""

    STORED = auto()
    """New metadata or a new revocation is on disk."""
    REVOCATION_OUTDATED = auto()
    """The device must ask its gateway whether it is still revoked."""
    COORDINATOR_REMOVED = auto()
    """A coordinator is no longer trusted. Its numbers were discarded on disk, but may still be in memory."""


class DeviceTrust:
    """Applies and stores the trust metadata and the revocations that its `receiver` verifies.

    Args:
        identity: The device's identity.
        store: The open state directory.
        own_policy: The limits of the device's owner, if any.
        clock: The wall clock, in unix milliseconds.
        steady: A monotonic clock, in milliseconds.

    Attributes:
        verifier: Checks signatures, and has the current policy.
        clock: The fleet's time, which is never earlier than the issue time of the trust metadata.
        receiver: Verifies messages from the broker.
        issuer: The key of the enrollment service that certified this device, if any.
    """

    def __init__(
        self,
        identity: Identity,
        store: DeviceStore,
        *,
        own_policy: Policy | None,
        clock: Callable[[], int],
        steady: Callable[[], int],
    ) -> None:
        self._store = store
        self._identity_revocations = identity.revocations
        self._changes: set[TrustChange] = set()
        self.issuer = identity.issuer_key
        self.verifier = identity.verifier()
        self._metadata = TrustStore(store.shared / "trust.bin", identity, self.verifier)
        self.clock = FleetClock(identity.certificate, wall_clock=clock, steady=steady, last=self._metadata.issued)
        self.verifier.expiry_lead = lambda: self.clock.expiry_lead
        self.receiver = DeviceReceiver(
            self.verifier,
            identity.certificate,
            on_revocations=self._on_revocations,
            on_revoked=self._on_revoked,
            on_trust_bundle=self._on_trust_bundle,
            own_policy=own_policy,
        )
        # An earlier process may have stored new metadata and crashed before it discarded the untrusted state.
        self._discard_untrusted()

    @property
    def trusts_issuer(self) -> bool:
        """Whether the fleet still trusts the `issuer`. If not, its successor must certify this device."""
        return not self.issuer or any(authority.public_key == self.issuer for authority in self.verifier.authorities)

    def load_revocations(self) -> None:
        """Apply the revocations that an earlier process stored, or the identity's if they are newer."""
        try:
            if (receipt := self._store.own_revocation()) is not None:
                self.receiver.restore_revoked(receipt)
        except RemoteProtocolError as error:
            _log.warning("ignored the stored revocation receipt (%s). The gateway will send it again", error)
        stored_list = self._store.revocations()
        if stored_list is not None and not self.verifier.restore_or_wait(stored_list, now=self.clock(), short=True):
            _log.warning("%s", self.verifier.list_problem or "ignored the revocation list of another authority")
        if self.verifier.adopt(self._identity_revocations, short=True):
            self._store.save_revocations(self._identity_revocations)

    def take_changes(self) -> set[TrustChange]:
        """Return the changes since the last call. Call this after each message, even a rejected one."""
        changes = self._changes
        self._changes = set()
        return changes

    def status(self) -> TrustFacts:
        """Return the state of the trust metadata, for ``status.json``."""
        return self._metadata.status(self.clock())

    def _on_revocations(self, message: bytes) -> None:
        self._store.save_revocations(message)
        self._changes.add(TrustChange.STORED)
        if self.receiver.must_ask_if_revoked:
            self._changes.add(TrustChange.REVOCATION_OUTDATED)

    def _on_revoked(self, receipt: bytes) -> None:
        # The broker may never admit this device again, so its status must give the reason after a restart, too.
        self._store.save_own_revocation(receipt)
        self._changes.add(TrustChange.STORED)

    def _on_trust_bundle(self, data: bytes) -> None:
        listed = self._metadata.trust.coordinators if self._metadata.trust else ()
        try:
            if self._metadata.apply_bundle(data, now=self.clock()):
                self._changes.add(TrustChange.STORED)
        finally:
            # A bundle in which only the root is new may also remove a coordinator.
            if self._discard_untrusted() or not all(map(self.verifier.is_coordinator, listed)):
                _log.warning("discarded the current plan: the trust metadata no longer lists its coordinator")
                self._changes.add(TrustChange.COORDINATOR_REMOVED)

    def _discard_untrusted(self) -> bool:
        return self._metadata.trust is not None and self._store.discard_untrusted(self.verifier.is_coordinator)
