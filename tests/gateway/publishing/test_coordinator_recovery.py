"""A gateway returns its messages to a coordinator that has lost them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.signed_fleet import T0, SignedFleet

from fleetfed.gateway.publishing.coordinator_recovery import HeldMessages
from fleetfed.shared.mqtt.errors import SessionLostError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.decisions import Decisions
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Held, Need
from fleetfed.shared.wire.topics import CLOUD_SITE, Broadcast, SiteTopics

CLOUD = SiteTopics("demo", CLOUD_SITE)


async def returned(
    gateway: GatewayHarness, *steps: Callable[[HeldMessages], None], upstream: SiteTopics = CLOUD, lost: int = 0
) -> dict[str, bytes]:
    """Return what is published after these steps, by topic; the first ``lost`` attempts fail."""
    found: dict[str, bytes] = {}

    async def publish(payload: bytes) -> None:
        nonlocal lost
        if lost:
            lost -= 1
            raise SessionLostError("the broker is gone")
        message = codec.decode(Held, payload, limit=limits.MAX_PACKET_BYTES)
        found[message.topic] = message.payload

    held = HeldMessages(gateway.state, gateway.relay, upstream, trust=lambda: b"trust", publish=publish)
    held.keep_plan(b"plan")
    task = asyncio.create_task(held.run())
    for step in steps:
        step(held)
        # Publishing never blocks here, so one turn of the loop finishes the step.
        await asyncio.sleep(0)
    assert task.cancel()
    await asyncio.wait([task])
    return found


async def test_an_offer_has_the_latest_messages_that_the_gateway_holds(gateway: GatewayHarness) -> None:
    found = await returned(gateway, HeldMessages.offer)
    assert found[CLOUD.broadcast(Broadcast.TRUST)] == b"trust"
    assert found[CLOUD.broadcast(Broadcast.PLAN)] == b"plan"
    assert CLOUD.broadcast(Broadcast.REVOKED) not in found


async def test_request_for_an_unknown_object_returns_the_latest_messages(gateway: GatewayHarness) -> None:
    found = await returned(gateway, lambda held: held.fetch(Need(digest=bytes(32), missing=(0,))))
    assert found == await returned(gateway, HeldMessages.offer) != {}


async def test_child_gateway_sends_no_recovery_offer(gateway: GatewayHarness) -> None:
    assert await returned(gateway, HeldMessages.offer, upstream=SiteTopics("demo", "region")) == {}


async def test_lost_recovery_offer_is_resent_only_on_request(gateway: GatewayHarness) -> None:
    assert await returned(gateway, HeldMessages.offer, lost=1) == {}
    assert await returned(gateway, HeldMessages.offer, HeldMessages.offer, lost=1) != {}


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("signer", "changes", "is_returned"),
    [
        pytest.param("first", (30, 50), False, id="the same"),
        pytest.param("first", (30, 50, 60), False, id="later"),
        pytest.param("first", tuple(range(100, 164)), False, id="much later"),
        pytest.param("first", (30,), True, id="restored"),
        pytest.param("first", (30, 70, 80, 90), True, id="restored and changed"),
        pytest.param("second", (), False, id="another key"),
    ],
)
async def test_gateway_returns_its_decisions_to_a_coordinator_that_lacks_them(
    gateway: GatewayHarness, signer: str, changes: tuple[int, ...], is_returned: bool
) -> None:
    fleet = SignedFleet()
    held, new = (
        fleet.signer(name, Role.COORDINATOR, CLOUD_SITE).sign(MessageKind.DECISIONS, body, now=T0).encode()
        for name, body in (
            ("first", Decisions(changes=(30, 50))),
            (signer, Decisions(changes=changes)),
        )
    )
    topic = CLOUD.broadcast(Broadcast.DECISIONS)
    assert await returned(gateway, lambda messages: messages.keep_decisions(held)) == {}
    found = await returned(gateway, lambda messages: messages.keep_decisions(new))
    assert found.get(topic) == (held if is_returned else None)
    assert (await returned(gateway, HeldMessages.offer))[topic] == (held if is_returned else new)
