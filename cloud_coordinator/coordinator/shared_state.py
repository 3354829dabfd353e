"""The state that all tasks of a coordinator share: trust metadata, revocations, sites, quarantine and the audit log."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.decision_log import DecisionLog
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.quarantine_list import FleetQuarantine
from fleetfed.cloud_coordinator.coordinator.members.site_list import AuthoritySites
from fleetfed.cloud_coordinator.coordinator.publishing.outbox import Outgoing
from fleetfed.cloud_coordinator.coordinator.publishing.trust import TrustPublisher
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.storage.shared_log import open_audit_log
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore, decode_stored_message
from fleetfed.shared.audit.log import AuditEntry
from fleetfed.shared.errors import CorruptStateError, RemoteProtocolError, TooOldError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.messages import Revocations
from fleetfed.shared.wire.topics import CLOUD_SITE, Broadcast, SiteTopics

_log = logging.getLogger(__name__)

REVOCATIONS_DOCUMENT: Final = "revocations"


@dataclass(frozen=True, kw_only=True, eq=False)
class RunningTask:
    """A task, as commands for the whole fleet see it.

    Attributes:
        name: The task's name, which is empty for the default task.
        refresh: Applies the current policy, revocations and quarantine to the task.
        announce: Schedules the publication of the task's status, which contains the audit log's anchor.
        apply_decisions: Brings adopted decisions into the task's own database.
    """

    name: str
    store: CoordinatorStore
    machine: CoordinatorMachine
    fleet: KnownFleet
    registry: ModelRegistry
    refresh: Callable[[], None]
    announce: Callable[[], None]
    apply_decisions: Callable[[], Awaitable[None]]


class SharedState:
    """The state of the fleet as a whole. Create it before the tasks, which add themselves to ``tasks``.

    Args:
        config: The top level of the configuration.
        identity: The coordinator's key and certificate.
        store: The main database.
        clock: Returns unix milliseconds.
        send: Queues a packet for the topics that belong to no named task.

    Raises:
        ConfigError: The pinned root is corrupt.
        StorageError: The stored state is corrupt.
    """

    def __init__(
        self,
        config: CoordinatorConfig,
        *,
        identity: Identity,
        store: CoordinatorStore,
        clock: Callable[[], int],
        send: Callable[[Outgoing], None],
    ) -> None:
        self.config = config
        self.identity = identity
        self.store = store
        self._clock = clock
        self._send = send
        self._topics = SiteTopics(identity.certificate.fleet, CLOUD_SITE)
        self.tasks: list[RunningTask] = []
        self.verifier = identity.verifier()
        self.audit = open_audit_log(config.state, identity, store, keep=config.storage.keep_audit)
        publish = partial(self._retain, Broadcast.TRUST)
        self.trust = TrustPublisher(
            config.state, identity, config.identity, self.verifier, clock=clock, publish=publish
        )
        self.quarantine = FleetQuarantine(store)
        if (revocations := store.document(REVOCATIONS_DOCUMENT)) is not None:
            self._restore_revocations(revocations)
        # A restore replaces the database but leaves this copy, so later revocations are not lost.
        self._list_copy = config.state / "revoked.bin"
        self._adopt_newer_revocations()
        self.sites = AuthoritySites(store, self.verifier, identity.sites)
        self.decisions = DecisionLog(
            store=store, quarantine=self.quarantine, sites=self.sites, configured_tasks=config.tasks, clock=clock
        )

    def _adopt_newer_revocations(self) -> None:
        copied = self._list_copy.read_bytes() if self._list_copy.exists() else b""
        for source, message in ((self.config.identity, self.identity.revocations), (self._list_copy, copied)):
            if self.verifier.adopt(message, source=str(source)):
                self.store.put_document(REVOCATIONS_DOCUMENT, message)
        # A standby gets the list only through the shared database.
        active = self.store.document(REVOCATIONS_DOCUMENT)
        if active is not None and active != copied:
            write_atomic(self._list_copy, active)

    def _restore_revocations(self, message: bytes) -> None:
        try:
            self.verifier.restore(message, now=self._clock())
        except TooOldError:
            self.verifier.restore_or_wait(message, now=self._clock())
            _log.error("%s", self.revocation_problem)
        except RemoteProtocolError as error:
            # This call raises a more specific error if the message is corrupt or has another format version.
            decode_stored_message(message, Revocations)
            raise CorruptStateError(
                f"the stored revocation list is not the authority's ({error}). Restore the database from a backup"
            ) from error

    @property
    def revocation_problem(self) -> str:
        """Why the stored revocation list is not active, and the remedy; empty if it is."""
        if not self.verifier.list_problem:
            return ""
        return (
            f"no round opens, because the revocation list cannot be read: {TooOldError(self.verifier.too_old).detail}, "
            "or publish a newer list without that field by `fleetfed revoke`"
        )

    def start(self) -> None:
        """Check the audit log, and renew the trust metadata if that is due. A second call does no harm."""
        self.audit.append(now=self._clock())
        self.trust.start()

    def publish(self) -> None:
        """Publish the trust metadata and the revocation list. Members need them to verify all other messages."""
        self.trust.publish()
        if (revocations := self.store.document(REVOCATIONS_DOCUMENT)) is not None:
            self._retain(Broadcast.REVOKED, revocations)

    def revoke(self, message: bytes, revocations: Revocations) -> None:
        """Activate a verified revocation list, store it, and publish it once it is durable."""
        self.verifier.revoke(revocations)
        with self.store.transaction():
            self.store.put_document(REVOCATIONS_DOCUMENT, message)
            self.store.after_commit(partial(self._retain, Broadcast.REVOKED, message))
            self.store.after_commit(partial(write_atomic, self._list_copy, message))

    def write_audit(self, *entries: AuditEntry, anchor: bytes = b"") -> None:
        """Add entries as `AuditLog.append` does, and publish the new anchor, which the broker retains."""
        previous_anchor = self.audit.anchor
        self.audit.append(*entries, now=self._clock(), anchor=anchor)
        for task in self.tasks if self.audit.anchor != previous_anchor else ():
            task.announce()

    def record_decisions(self, registry: ModelRegistry, *, by_operator: bool = False) -> None:
        """Update the record of decisions with a task's holds. The default task publishes it with its next status."""
        if self.decisions.update(registry.context.task, registry.releases, by_operator=by_operator):
            self.tasks[0].announce()

    def refresh_tasks(self) -> None:
        """Apply one task's change of the trust metadata, the revocations or the quarantine to the others."""
        for task in self.tasks if len(self.tasks) > 1 else ():
            task.refresh()

    def _retain(self, broadcast: Broadcast, payload: bytes) -> None:
        self._send(Outgoing(topic=self._topics.broadcast(broadcast), payload=payload, retain=True))
