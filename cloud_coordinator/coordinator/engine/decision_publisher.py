"""Give the broker and a few gateways a copy of the fleet's decisions.

The gateways' copies serve if the broker is lost together with the database. They are sent, because a gateway has no
subscription to spare.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.publishing.outbox import Outgoing
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.decisions import Decisions
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb

_GATEWAYS_WITH_A_COPY: Final = 8
"""The connected gateways with the first ids get a copy, so a restored coordinator asks the same ones."""
_MAX_BYTES_WITH_SITES: Final = 64 * limits.KIB


@dataclass(kw_only=True, eq=False)
class DecisionPublisher:
    """Publishes the record of decisions on the default task's topics."""

    context: Context
    fleet: KnownFleet

    def __post_init__(self) -> None:
        self._decisions: Decisions | None = None
        self._signed = b""
        self._sent: set[tuple[str, int]] = set()

    def publish(self, decisions: Decisions) -> None:
        """Retain the record if it is new, and send it to those of the first gateways that may lack it."""
        outbox = self.context.outbox
        if decisions != self._decisions:
            self._decisions, self._signed, self._sent = decisions, self._sign(decisions), set()
            outbox.send(Outgoing(topic=outbox.topics.broadcast(Broadcast.DECISIONS), payload=self._signed, retain=True))
        connected = (
            (gateway, presence.since)
            for gateway, presence in self.fleet.presences.items()
            if self.fleet.state(gateway) is MemberState.READY
        )
        chosen = set(heapq.nsmallest(_GATEWAYS_WITH_A_COPY, connected))
        for gateway, _ in sorted(chosen - self._sent):
            outbox.send_to(MemberKind.GATEWAY, gateway, Verb.DECISIONS, self._signed)
        self._sent = chosen

    def connection_lost(self) -> None:
        """Send the record to the gateways again, because packets may have been dropped."""
        self._sent = set()

    def _sign(self, decisions: Decisions) -> bytes:
        signed = self.context.signer.sign(MessageKind.DECISIONS, decisions, now=self.context.clock()).encode()
        is_too_large = len(signed) > min(self.context.config.broker.largest_retained, _MAX_BYTES_WITH_SITES)
        return self._sign(replace(decisions, sites=b"")) if is_too_large and decisions.sites else signed
