"""A coordinator with an open round of masked updates, and two gateways that do as told."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Any

from fleetfed.shared.aggregate.accumulator import Ring
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import Commit, Plan
from fleetfed.shared.wire.topics import Verb
from fleetfed_testing.coordinator_harness import World, facts
from fleetfed_testing.scripted_gateway import ScriptedGateway, Update

NORTH = [f"n{i}" for i in range(10)]
SOUTH = [f"s{i}" for i in range(4)]


@dataclass
class Open:
    """A world with an open secure round and two gateways."""

    world: World
    north: ScriptedGateway
    south: ScriptedGateway
    plan: Plan
    hash: Digest
    ring: Ring

    def update(self, device: str, **changes: Any) -> Update:
        gateway = self.north if device in self.north.site_of else self.south
        return gateway.update(device, self.plan, self.hash, self.ring, **changes)

    def headers(self, *devices: str) -> list[bytes]:
        return [self.update(device).message.header.encode() for device in devices]

    async def propose(self, gateway: ScriptedGateway, headers: list[bytes] | None = None, **changes: Any) -> Commit:
        headers = self.headers(*gateway.devices) if headers is None else headers
        message = gateway.propose(self.plan, self.hash, headers, **changes)
        await self.world.deliver(gateway.name, Verb.PROPOSE, message)
        return self.world.commits(gateway.name)[-1][0]

    def reveal(self, gateway: ScriptedGateway, **changes: Any) -> SignedMessage:
        commit, commit_hash, _ = self.world.commits(gateway.name)[-1]
        return gateway.reveal(self.plan, self.ring, commit, commit_hash, **changes)

    async def rejected(
        self, gateway: ScriptedGateway, verb: Verb, message: SignedMessage, reason: RejectReason
    ) -> None:
        """The message is rejected with this reason, to its sender too, and nothing has changed."""
        before = facts(self.world)
        count = self.world.coordinator.context.rejected.snapshot().get(reason, 0)
        await self.world.deliver(gateway.name, verb, message)
        assert facts(self.world) == before
        assert self.world.coordinator.context.rejected.snapshot()[reason] > count
        receipt = self.world.receipts(gateway.name)[-1]
        assert (receipt.reason, receipt.message_id, receipt.header) == (reason, message.id, message.header.hash)


def reasons(commit: Commit) -> dict[str, int]:
    return dict(Counter(commit.excluded.values()))


def members(commit: Commit) -> int:
    return len(commit.members) // 16
