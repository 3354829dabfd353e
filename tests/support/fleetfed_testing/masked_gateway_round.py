"""A masked round at a real gateway, step by step; the test plays its devices and the coordinator."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self

import numpy as np

from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.envelope import MessageId, SignedHeader, parse_header
from fleetfed.shared.wire.messages import Reveal
from fleetfed.shared.wire.topics import MemberKind, Verb
from fleetfed_testing.gateway_harness import GatewayHarness


class MaskedGatewayRound:
    """A masked round in which a gateway has devices of its own.

    Args:
        gateway: the gateway under test.
        count: number of devices; all are present before the plan arrives.
        prefix: first part of the devices' names.
        secure: arguments of `SignedFleet.secure`; ``tiers``, ``quorum``, ``cohort`` and ``number`` go to the plan.
    """

    def __init__(self, gateway: GatewayHarness, count: int, *, prefix: str = "d", **secure: Any) -> None:
        self.gateway = gateway
        self.fleet = gateway.fleet
        self.names = [f"{prefix}-{number}" for number in range(count)]
        self._plan: dict[str, Any] = {
            name: secure.pop(name) for name in ("tiers", "quorum", "cohort", "number") if name in secure
        }
        self._secure = secure
        self.updates: dict[str, SignedMessage] = {}

    async def open(self) -> Self:
        """Deliver the plan, and wait for the gateway's cosignature."""
        self.gateway.present(*self.names)
        number = self._plan.pop("number", 1)
        self.plan, self.hash = self.gateway.open_round(number, secure=self.fleet.secure(**self._secure), **self._plan)
        await self.gateway.quiet()
        return self

    def update(self, name: str, **changes: Any) -> SignedMessage:
        """Return a device's update, always the same; with ``changes``, return a new one."""
        if changes:
            return self.gateway.masked(name, self.plan, self.hash, **changes)
        if name not in self.updates:
            number = self.names.index(name)
            self.updates[name] = self.gateway.masked(name, self.plan, self.hash, number=number)
        return self.updates[name]

    async def answer(self, *names: str) -> Self:
        """Send the updates of some devices, by default of all."""
        for name in names or self.names:
            self.gateway.update(name, self.update(name))
        await self.gateway.quiet()
        return self

    def ids(self, *names: str) -> list[MessageId]:
        """Return the message ids of some devices' updates, by default of all."""
        return [self.updates[name].id for name in names or self.names]

    def commit(self, *names: str, more: Sequence[bytes] = (), **changes: Any) -> SignedMessage:
        """Return a signed commit of some devices, by default of all; ``more`` are message ids of other sites."""
        members = [*self.ids(*names), *more] if names or not more else list(more)
        proposal = changes.pop("proposal", None) or self.gateway.proposals()[-1][0].hash
        settings = {"gateway": self.gateway.name, "round": self.plan.round, **changes}
        return self.fleet.commit(self.hash, proposal, members, **settings)

    async def committed(self, *names: str, **changes: Any) -> SignedMessage:
        """Deliver a commit; return it."""
        message = self.commit(*names, **changes)
        self.gateway.commit(message)
        await self.gateway.quiet()
        return message

    def acknowledge(self) -> None:
        """Deliver the upstream receipt for the last reveal."""
        topic = self.gateway.upstream.down(MemberKind.GATEWAY, self.gateway.name, Verb.RECEIPT)
        self.gateway.receiver.receive(topic, self.fleet.receipt(self.gateway.reveals()[-1][0]))

    def headers(self, *names: str) -> list[SignedHeader]:
        """Return the headers of some devices' updates, by default of all."""
        return [parse_header(self.updates[name].encode()) for name in names or self.names]

    def unmasked(self, reveal: Reveal, *names: str) -> Any:
        """Return the values in a reveal, with the masks removed."""
        values, meta = self.fleet.unmask(self.headers(*names), reveal.words)
        assert int(meta[0]) == reveal.count == len(names or self.names)
        return values

    def sum(self, *names: str) -> Any:
        """Return the sum of some devices' values, by default of all."""
        return sum(self.fleet.values(self.names.index(name)) for name in names or self.names) + np.int64(0)
