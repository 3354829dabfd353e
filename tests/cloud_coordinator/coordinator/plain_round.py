"""An open plain round with two scripted gateways."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from fleetfed_testing.coordinator_harness import World, facts
from fleetfed_testing.scripted_gateway import ScriptedGateway, Update

from fleetfed.shared.aggregate.accumulator import Ring
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.envelope import Digest, MessageKind
from fleetfed.shared.wire.messages import Commit, Plan, Revocations
from fleetfed.shared.wire.topics import Verb


@dataclass
class Open:
    """A world with an open round and two gateways."""

    world: World
    north: ScriptedGateway
    south: ScriptedGateway
    plan: Plan
    hash: Digest
    ring: Ring

    def updates(self, gateway: ScriptedGateway) -> list[Update]:
        return gateway.train(self.plan, self.hash, self.ring)

    def proposal(self, gateway: ScriptedGateway, headers: list[bytes] | None = None, **changes: Any) -> SignedMessage:
        if headers is None:
            headers = [update.message.header.encode() for update in self.updates(gateway)]
        return gateway.propose(self.plan, self.hash, headers, **changes)

    async def propose(self, gateway: ScriptedGateway, headers: list[bytes] | None = None) -> Commit:
        await self.world.deliver(gateway.name, Verb.PROPOSE, self.proposal(gateway, headers))
        return self.world.commits(gateway.name)[-1][0]

    def reveal(self, gateway: ScriptedGateway, **changes: Any) -> SignedMessage:
        commit, commit_hash, _ = self.world.commits(gateway.name)[-1]
        return gateway.reveal(self.plan, self.ring, commit, commit_hash, **changes)

    def update(self, device: str, site: str = "north", **changes: Any) -> Update:
        return ScriptedGateway(self.world.fleet, site, []).update(device, self.plan, self.hash, self.ring, **changes)

    async def rejected(
        self,
        gateway: ScriptedGateway,
        verb: Verb,
        message: SignedMessage,
        reason: RejectReason,
        *,
        forged: bool = False,
    ) -> None:
        """The message is rejected with this reason, to its sender too unless it is forged, and nothing has changed."""
        before = facts(self.world)
        count = self.world.coordinator.context.rejected.snapshot().get(reason, 0)
        await self.world.deliver(gateway.name, verb, message)
        assert facts(self.world) == before
        assert self.world.coordinator.context.rejected.snapshot()[reason] > count
        receipts = [each for each in self.world.receipts(gateway.name) if each.header == message.header.hash]
        assert [(each.reason, each.message_id) for each in receipts[-1:]] == ([] if forged else [(reason, message.id)])


async def _revoke(round_: Open, name: str) -> None:
    from fleetfed.shared.wire.messages import Command

    serial = round_.world.fleet.identities[name].certificate.serial
    authority = round_.world.fleet.signer("authority", Role.AUTHORITY, "_")
    signed = authority.sign(
        MessageKind.REVOCATIONS, Revocations(version=1, serials=(serial,)), now=round_.world.clock.now
    )
    assert (await round_.world.ask(Command.KEYS_REVOKE, revocations=signed.encode())).error == ""
