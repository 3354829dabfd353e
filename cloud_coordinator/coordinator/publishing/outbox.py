"""Hold outgoing packets until the database transaction that caused them is durable."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from fleetfed.cloud_coordinator.coordinator.publishing.lag import Lag
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.errors import StorageError
from fleetfed.shared.wire.topics import Broadcast, MemberKind, SiteTopics, Verb


@dataclass(frozen=True, slots=True, kw_only=True)
class Outgoing:
    """One packet to publish.

    Attributes:
        topic: The topic to publish to.
        payload: The bytes; for a retained packet also a function that reads them when they are sent.
        retain: Whether the broker keeps it (`fleetfed.shared.mqtt.retained`).
        done: Called when the broker has confirmed a retained packet.
        verbatim: Whether the packet is for plain MQTT clients. If so, the payload is not prefixed with a task's name.
        correlation: The MQTT 5 correlation data of a verbatim packet.
    """

    topic: str
    payload: bytes | Callable[[], bytes]
    retain: bool = False
    done: Callable[[], None] | None = None
    verbatim: bool = False
    correlation: bytes = b""


@dataclass(kw_only=True, eq=False)
class Outbox:
    """The coordinator's transactions, and the packets that wait for them.

    Attributes:
        transport: Queues a packet for the broker. It must not block.
        broken: Whether a transaction has failed.
    """

    store: CoordinatorStore
    topics: SiteTopics
    lag: Lag
    transport: Callable[[Outgoing], None]
    broken: bool = field(default=False, init=False)
    _outgoing: list[Outgoing] = field(default_factory=list, init=False)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Run the body in one database transaction, then send the packets that wait for its end; may be nested.

        After an error the machine's state and the database differ, so every later call fails until a restart.
        """
        if self.broken:
            raise StorageError(
                "an earlier write to the database failed. Free some disk space and restart the coordinator."
            )
        try:
            with self.store.transaction():
                yield
        except BaseException:
            self.broken = True
            self._outgoing.clear()
            raise
        self._flush()

    def send(self, packet: Outgoing) -> None:
        """Send a packet once everything written so far is durable."""
        round_broadcasts = (Broadcast.MODEL, Broadcast.QUARANTINE, Broadcast.PLAN)
        if self.lag.behind and packet.topic in map(self.topics.broadcast, round_broadcasts):
            # Drop the packet, because it would replace the fleet's newer retained message. The catch-up publishes
            # everything when it is done.
            return
        self._outgoing.append(packet)
        self._flush()

    def send_to(self, kind: MemberKind, member: str, verb: Verb, payload: bytes) -> None:
        """Send a payload to one member of the coordinator's site."""
        self.send(Outgoing(topic=self.topics.down(kind, member, verb), payload=payload))

    def _flush(self) -> None:
        """Hand packets over to the transport unless a transaction is open."""
        if self.store.in_transaction:
            return
        packets = self._outgoing
        self._outgoing = []
        for packet in packets:
            self.transport(packet)
