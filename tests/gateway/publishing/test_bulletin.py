"""The bulletins and short replies that a gateway sends to its devices."""

from __future__ import annotations

from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.signed_fleet import opened

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.bulletin import Bulletin, MessageCache
from fleetfed.shared.wire.delta import decode_reply
from fleetfed.shared.wire.envelope import MessageKind, parse_header
from fleetfed.shared.wire.messages import MemberState, Presence, Receipt
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb


async def test_pending_broadcasts_are_batched_into_the_bulletin_of_the_next_plan(gateway: GatewayHarness) -> None:
    topic, manifest = gateway.site.broadcast(Broadcast.BULLETIN), gateway.fleet.manifest(1)
    gateway.bulletin.publish(Broadcast.MODEL, manifest, patch=b"patch")
    assert (gateway.bulletin.is_holding, gateway.below.on(topic)) == (True, [])
    gateway.open_round()
    await gateway.quiet()
    bulletin, device = Bulletin.decode(gateway.below.on(topic)[0]), MessageCache()
    for payload in gateway.below.on(topic):
        device.read(Bulletin.decode(payload))
    plan = gateway.below.on(gateway.site.broadcast(Broadcast.PLAN))[-1]
    assert device.messages == {MessageKind.MANIFEST: manifest, MessageKind.PLAN: plan}
    assert (bulletin.patch, gateway.bulletin.is_holding) == (b"patch", False)


async def test_only_the_first_receipt_omits_a_certificate_that_the_device_has(gateway: GatewayHarness) -> None:
    serial = gateway.fleet.identity(gateway.name).certificate.serial
    for device, known in (("d-0", serial), ("d-1", serial + 1)):
        presence = codec.encode(Presence(state=MemberState.READY, session=1, node_serial=known))
        gateway.receiver.receive(gateway.site.up(MemberKind.DEVICE, device, Verb.STATE), presence)
    plan, hash = gateway.open_round()
    update = gateway.fleet.update("d-0", plan, hash)
    for device, message in (("d-0", update), ("d-0", update), ("d-1", gateway.fleet.update("d-1", plan, hash))):
        gateway.update(device, message)
        await gateway.quiet()
    short, repeated = gateway.below.on(gateway.site.down(MemberKind.DEVICE, "d-0", Verb.RECEIPT))
    assert len(short) < len(repeated) / 2
    assert decode_reply(short, parse_header(repeated), [opened(repeated, Receipt)]) == repeated
    assert opened(repeated, Receipt).message_id == update.id
    assert [each.reason for each in gateway.receipts("d-1")] == [None]
