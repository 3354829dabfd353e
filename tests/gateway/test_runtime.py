"""A real gateway on a real broker, with devices and a coordinator that are scripts and sign for real."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.trust_repository import DAY, Owners
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.shared.aggregate.accumulator import decode_words
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import MessageKind, open_body, parse_header
from fleetfed.shared.wire.messages import (
    DeviceCount,
    MemberState,
    Presence,
    Proposal,
    Reveal,
)
from fleetfed.shared.wire.revocations import short_list
from fleetfed.shared.wire.topics import Broadcast, MemberKind, SiteTopics, Verb
from tests.gateway.scripted_site import Peer, Site, assemble, receipt_of, site_on


@pytest.mark.long
async def test_gateway_completes_a_round_from_manifest_to_receipt(site: Site) -> None:
    fleet, north = site.fleet, SiteTopics("demo", "north")
    coordinator = await site.coordinator()
    devices = [await site.device(f"d-{number}") for number in range(3)]
    await site.publish_model(coordinator, 1)
    gateway = site.gateway("g-north", "north")
    await site.start(gateway.run())

    state = site.up.up(MemberKind.GATEWAY, "g-north", Verb.STATE)
    await eventually(lambda: coordinator.heard[state])
    said = codec.decode(Presence, coordinator.last(state), limit=65536)
    own = gateway.certificate
    assert (said.state, said.serial, said.until) == (MemberState.READY, own.serial, own.not_after)
    await eventually(lambda: all(device.heard[north.broadcast(Broadcast.MODEL)] for device in devices))
    device_count_topic = site.up.up(MemberKind.GATEWAY, "g-north", Verb.DEVICE_COUNT)
    await eventually(
        lambda: (
            coordinator.heard[device_count_topic]
            and parse_header(coordinator.last(device_count_topic)).fields.kind is MessageKind.DEVICE_COUNT
            and device_count(coordinator.last(device_count_topic)).ready == 3
        )
    )

    plan, message = fleet.plan(1)
    await coordinator.session.publish(site.up.broadcast(Broadcast.PLAN), message.encode(), retain=True)
    await eventually(lambda: all(device.heard[north.broadcast(Broadcast.PLAN)] for device in devices))
    assert devices[0].last(north.broadcast(Broadcast.PLAN)) == message.encode()

    updates = []
    for number, device in enumerate(devices):
        update = fleet.update(f"d-{number}", plan, message.header.hash, number=number)
        updates.append(update)
        await site.send(device, north.up(MemberKind.DEVICE, f"d-{number}", Verb.UPDATE), update)
    for number, device in enumerate(devices):
        topic = north.down(MemberKind.DEVICE, f"d-{number}", Verb.RECEIPT)
        await eventually(lambda: device.heard[topic])  # noqa: B023
        assert receipt_of(device, topic).reason is None

    proposed = site.up.up(MemberKind.GATEWAY, "g-north", Verb.PROPOSE)
    await eventually(lambda: coordinator.heard[proposed])
    header, body = assemble(coordinator.heard[proposed])
    proposal = codec.decode(Proposal, body, limit=len(body))
    assert sorted(proposal.headers) == sorted(update.header.encode() for update in updates)

    kept = [update.id for update in updates[:2]]
    commit = fleet.commit(message.header.hash, header.hash, kept, gateway="g-north")
    await site.send(coordinator, site.up.down(MemberKind.GATEWAY, "g-north", Verb.COMMIT), commit)
    revealed = site.up.up(MemberKind.GATEWAY, "g-north", Verb.REVEAL)
    await eventually(lambda: coordinator.heard[revealed])
    header, body = assemble(coordinator.heard[revealed])
    reveal = codec.decode(Reveal, body, limit=len(body))
    assert reveal.count == 2
    assert reveal.commit == commit.header.hash
    total = decode_words(reveal.words, fleet.ring, count=2)
    assert np.array_equal(total.values(), fleet.values(0) + fleet.values(1))

    receipt = fleet.receipt(header)
    await coordinator.session.publish(site.up.down(MemberKind.GATEWAY, "g-north", Verb.RECEIPT), receipt)
    end = fleet.end(1, message.header.hash)
    await coordinator.session.publish(site.up.broadcast(Broadcast.PLAN), end, retain=True)
    await eventually(lambda: devices[0].last(north.broadcast(Broadcast.PLAN)) == end)
    await eventually(lambda: (site.directory / "g-north/state/status.json").exists())
    gateway.stop()
    await eventually(
        lambda: codec.decode(Presence, coordinator.last(state), limit=65536).state is MemberState.DISCONNECTED
    )


async def test_missed_trust_metadata_is_fetched_again(
    embedded_broker: Callable[..., Any], miss_once: set[str], tmp_path: Path
) -> None:
    async with site_on(embedded_broker(tls=False).port, tmp_path) as site:
        fleet, coordinator, device = site.fleet, await site.coordinator(), await site.device("d-1")
        listed = [fleet.coordinator.certificate.public_key]
        owners = Owners(now=fleet.now - 2 * DAY, authority=fleet.authority, coordinators=listed)
        gateway = site.gateway("g-north", "north", root=owners.roots[0], bundle=owners.bundle())
        owners.now = fleet.now
        owners.next()
        miss_once.add(site.up.broadcast(Broadcast.TRUST))
        await coordinator.session.publish(site.up.broadcast(Broadcast.TRUST), owners.bundle(), retain=True)
        await site.publish_model(coordinator, 1)
        await site.start(gateway.run())
        await eventually(lambda: not miss_once)
        _, plan = fleet.plan(1, policy=1)
        await coordinator.session.publish(site.up.broadcast(Broadcast.PLAN), plan.encode(), retain=True)
        await eventually(lambda: device.heard[gateway.site.broadcast(Broadcast.PLAN)])


@pytest.mark.long
async def test_gateway_that_is_added_to_the_upstream_acl_while_its_own_broker_starts_serves_the_model(
    mosquitto_broker: Callable[..., Any], embedded_broker: Callable[..., Any], tmp_path: Path
) -> None:
    def set_acl(text: str) -> None:
        upstream.acl_file.write_text(text)
        upstream.reload()

    everything = "topic readwrite #\n"
    upstream, own = mosquitto_broker(tls=False, acl=everything), embedded_broker(tls=False)
    async with site_on(upstream.port, tmp_path) as site:
        await site.publish_model(await site.coordinator(), 1)
        set_acl("topic readwrite other/#\n")
        own.stop()
        site.port = own.port
        gateway = site.gateway("g-north", "north", upstream_port=upstream.port)
        await site.start(gateway.run())
        await eventually(lambda: any(statistics.connected for _, statistics, _ in gateway.connections()))
        set_acl(everything)
        own.start()
        device = await site.device("d-1")
        await eventually(lambda: device.heard[gateway.site.broadcast(Broadcast.MODEL)])


def device_count(raw: bytes) -> DeviceCount:
    header = parse_header(raw)
    body = open_body(header.fields, raw[header.size :])
    return codec.decode(DeviceCount, body, limit=len(body))


async def run_round(
    site: Site,
    coordinator: Peer,
    gateway: str,
    senders: dict[str, tuple[Peer, str]],
    *,
    tiers: int = 1,
    between: Callable[[], Any] | None = None,
) -> Any:
    """Run a round over the whole tree; return the partial sum that reaches the coordinator."""
    fleet = site.fleet
    plan, message = fleet.plan(1, tiers=tiers)
    await coordinator.session.publish(site.up.broadcast(Broadcast.PLAN), message.encode(), retain=True)
    for number, (name, (peer, where)) in enumerate(senders.items()):
        topics = SiteTopics("demo", where)
        await eventually(lambda: peer.heard[topics.broadcast(Broadcast.PLAN)])  # noqa: B023
        assert peer.last(topics.broadcast(Broadcast.PLAN)) == message.encode()
        update = fleet.update(name, plan, message.header.hash, number=number, site=where)
        await site.send(peer, topics.up(MemberKind.DEVICE, name, Verb.UPDATE), update)
    for name, (peer, where) in senders.items():
        topic = SiteTopics("demo", where).down(MemberKind.DEVICE, name, Verb.RECEIPT)
        await eventually(lambda: peer.heard[topic])  # noqa: B023
        assert receipt_of(peer, topic).reason is None
    proposed = site.up.up(MemberKind.GATEWAY, gateway, Verb.PROPOSE)
    await eventually(lambda: coordinator.heard[proposed])
    if between is not None:
        await between()
    header, body = assemble(coordinator.heard[proposed])
    proposal = codec.decode(Proposal, body, limit=len(body))
    members = [parse_header(each).fields.message_id for each in proposal.headers]
    commit = fleet.commit(message.header.hash, header.hash, members, gateway=gateway)
    await site.send(coordinator, site.up.down(MemberKind.GATEWAY, gateway, Verb.COMMIT), commit)
    revealed = site.up.up(MemberKind.GATEWAY, gateway, Verb.REVEAL)
    await eventually(lambda: coordinator.heard[revealed])
    header, body = assemble(coordinator.heard[revealed])
    reveal = codec.decode(Reveal, body, limit=len(body))
    await coordinator.session.publish(site.up.down(MemberKind.GATEWAY, gateway, Verb.RECEIPT), fleet.receipt(header))
    return decode_words(reveal.words, fleet.ring, count=reveal.count)


def ready_devices(coordinator: Peer, topic: str) -> int:
    return device_count(coordinator.last(topic)).ready if coordinator.heard[topic] else 0


@pytest.mark.long_cases
@pytest.mark.parametrize(("kind", "settings"), [("embedded", {}), ("mosquitto", {}), ("mosquitto", {"durable": True})])
async def test_upstream_broadcasts_are_relayed_after_a_site_broker_outage(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str, settings: dict[str, bool]
) -> None:
    start = request.getfixturevalue(f"{kind}_broker")
    cloud, local = start(tls=False), start(tls=False, **settings)
    async with site_on(local.port, tmp_path) as north, site_on(cloud.port, tmp_path) as above:
        above.fleet = north.fleet
        coordinator = await above.coordinator()
        await above.publish_model(coordinator, 1)
        gateway = north.gateway("g-north", "north", upstream_port=cloud.port)
        await north.start(gateway.run())
        await eventually(lambda: gateway.not_ready_reason() == "" and gateway.machine.served is not None)
        local.stop()
        await eventually(lambda: gateway.not_ready_reason().startswith("not connected to the site's"))
        await eventually(lambda: gateway.machine.context.awake)
        lost = gateway.machine.context.awake
        _, plan = north.fleet.plan(1)
        revoked = north.fleet.revocations(1, (99,))
        for what, raw in ((Broadcast.REVOKED, revoked), (Broadcast.PLAN, plan.encode())):
            await coordinator.session.publish(above.up.broadcast(what), raw, retain=True)
        await eventually(lambda: gateway.status()["round"] == 1)
        local.start()
        site = SiteTopics("demo", "north")
        wanted = {site.broadcast(Broadcast.REVOKED): revoked, site.broadcast(Broadcast.PLAN): plan.encode()}
        wanted[site.broadcast(Broadcast.REVOKED_SHORT)] = short_list(revoked)
        peer = await north.peer("d-0", [*wanted, site.broadcast(Broadcast.MODEL)])
        await eventually(lambda: all(peer.heard[topic][-1:] == [raw] for topic, raw in wanted.items()))
        await eventually(lambda: peer.heard[site.broadcast(Broadcast.MODEL)])
        assert gateway.machine.context.awake > lost, "the devices' time to reconnect starts when the broker is back"


@pytest.mark.long_cases
async def test_revoked_gateway_reports_revocation_as_its_not_ready_reason(site: Site) -> None:
    gateway = site.gateway("g-north", "north")
    await site.start(gateway.run())
    coordinator = await site.coordinator()
    listed = site.fleet.revocations(1, (gateway.certificate.serial,))
    await coordinator.session.publish(site.up.broadcast(Broadcast.REVOKED), listed, retain=True)
    await eventually(lambda: "own certificate was revoked" in gateway.not_ready_reason())


@pytest.mark.long
async def test_two_gateway_tiers_produce_the_same_sum_as_one(site: Site) -> None:
    fleet = site.fleet
    coordinator = await site.coordinator()
    await site.publish_model(coordinator, 1)
    upper = site.gateway("g-region", "region")
    lower = site.gateway("g-low", "low", upstream="region")
    await site.start(upper.run())
    await site.start(lower.run())
    senders = {
        "d-0": (await site.device("d-0", "region"), "region"),
        "d-1": (await site.device("d-1", "low"), "low"),
        "d-2": (await site.device("d-2", "low"), "low"),
    }
    topic = site.up.up(MemberKind.GATEWAY, "g-region", Verb.DEVICE_COUNT)
    await eventually(lambda: ready_devices(coordinator, topic) == 3)
    assert device_count(coordinator.last(topic)).level == 1
    total = await run_round(site, coordinator, "g-region", senders, tiers=2)
    assert total.count == 3
    assert np.array_equal(total.values(), sum(fleet.values(number) for number in range(3)))
    assert lower.machine.round is not None
    await eventually(lambda: lower.machine.round is not None and lower.machine.round.state == "closed")


@pytest.mark.long
async def test_crashed_gateway_is_reported_lost_on_both_brokers(
    start_any_broker: Callable[..., Any], tmp_path: Path
) -> None:
    cloud, local = start_any_broker(tls=False), start_any_broker(tls=False)
    async with site_on(local.port, tmp_path) as north, site_on(cloud.port, tmp_path) as above:
        above.fleet = north.fleet
        coordinator = await above.coordinator()
        await above.publish_model(coordinator, 1)
        device = await north.device("d-0")
        node = SiteTopics("demo", "north").broadcast(Broadcast.NODE)
        watcher = await north.peer("watcher", [node])
        gateway = north.gateway("g-north", "north", upstream_port=cloud.port)
        running = await north.start(gateway.run())
        topic = above.up.up(MemberKind.GATEWAY, "g-north", Verb.DEVICE_COUNT)
        await eventually(lambda: ready_devices(coordinator, topic) == 1)
        total = await run_round(above, coordinator, "g-north", {"d-0": (device, "north")})
        assert np.array_equal(total.values(), north.fleet.values(0))

        for side in (gateway._above, gateway._below):
            assert side._session._connection is not None
            side._session._connection.abort("cut")
        running.cancel()
        state_topic = above.up.up(MemberKind.GATEWAY, "g-north", Verb.STATE)
        await eventually(lambda: state(coordinator.last(state_topic)) is MemberState.LOST)
        await eventually(lambda: state(watcher.last(node)) is MemberState.LOST)


def state(raw: bytes) -> MemberState:
    return codec.decode(Presence, raw, limit=65536).state


@pytest.mark.long
async def test_a_restart_in_mid_round_clears_orphans_and_finishes_the_round(site: Site) -> None:
    fleet, north = site.fleet, SiteTopics("demo", "north")
    coordinator = await site.coordinator()
    await site.publish_model(coordinator, 1)
    device = await site.device("d-0")
    first = site.gateway("g-north", "north")
    running = await site.start(first.run())
    topic = site.up.up(MemberKind.GATEWAY, "g-north", Verb.DEVICE_COUNT)
    await eventually(lambda: ready_devices(coordinator, topic) == 1)
    orphan = bytes(range(16))

    async def restart() -> None:
        await first._below.publish(north.blob(orphan, 0), b"left over", retain=True)
        first.relay._published[orphan.hex()] = 1
        first.relay._save_published()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await site.start(site.gateway("g-north", "north").run())

    total = await run_round(site, coordinator, "g-north", {"d-0": (device, "north")}, between=restart)
    assert np.array_equal(total.values(), fleet.values(0))
    proposals = set(coordinator.heard[site.up.up(MemberKind.GATEWAY, "g-north", Verb.PROPOSE)])
    assert len(proposals) == 1, "the same bytes before and after"
    watcher = await site.peer("watcher", [])

    async def cleared() -> bool:
        await watcher.session.unsubscribe([north.blob(orphan, 0)])
        watcher.heard.clear()
        await watcher.session.subscribe([north.blob(orphan, 0)])
        await asyncio.sleep(0.05)
        return not watcher.heard[north.blob(orphan, 0)]

    async with asyncio.timeout(PATIENCE):
        while not await cleared():
            pass


@pytest.mark.long_cases
async def test_gateway_serves_its_site_during_an_upstream_outage_and_catches_up(
    start_any_broker: Callable[..., Any], tmp_path: Path
) -> None:
    cloud, local = start_any_broker(tls=False), start_any_broker(tls=False)
    async with site_on(local.port, tmp_path) as north, site_on(cloud.port, tmp_path) as above:
        fleet = above.fleet = north.fleet
        coordinator = await above.coordinator()
        await above.publish_model(coordinator, 1)
        device = await north.device("d-0")
        gateway = north.gateway("g-north", "north", upstream_port=cloud.port)
        await north.start(gateway.run())
        topics = SiteTopics("demo", "north")
        plan, message = fleet.plan(1)
        await coordinator.session.publish(above.up.broadcast(Broadcast.PLAN), message.encode(), retain=True)
        await eventually(lambda: device.heard[topics.broadcast(Broadcast.PLAN)])
        cloud.stop()
        await eventually(lambda: not gateway._above.connected)
        update = fleet.update("d-0", plan, message.header.hash)
        await north.send(device, topics.up(MemberKind.DEVICE, "d-0", Verb.UPDATE), update)
        receipts = topics.down(MemberKind.DEVICE, "d-0", Verb.RECEIPT)
        await eventually(lambda: device.heard[receipts])
        assert receipt_of(device, receipts).reason is None
        await eventually(lambda: gateway.machine.round is not None and gateway.machine.round.state == "proposed")
        cloud.start()
        await coordinator.session.wait_connected()
        birth = codec.encode(Presence(state=MemberState.READY, session=7, since=unix_ms()))
        await coordinator.session.publish(above.up.broadcast(Broadcast.NODE), birth, retain=True)
        await gateway._above.wait_connected()
        birth = codec.encode(Presence(state=MemberState.READY, session=8, since=unix_ms()))
        await coordinator.session.publish(above.up.broadcast(Broadcast.NODE), birth, retain=True)
        proposed = above.up.up(MemberKind.GATEWAY, "g-north", Verb.PROPOSE)
        await eventually(lambda: coordinator.heard[proposed])
        _, body = assemble(coordinator.heard[proposed])
        assert codec.decode(Proposal, body, limit=len(body)).headers == (update.header.encode(),)


@pytest.mark.long
async def test_presence_and_device_count_are_republished_when_the_coordinator_starts(site: Site) -> None:
    """Some brokers do not deliver retained messages to wildcard subscriptions, so they are published again."""
    await site.device("d-0")
    gateway = site.gateway("g-north", "north")
    await site.start(gateway.run())
    device_count, state = (site.up.up(MemberKind.GATEWAY, "g-north", verb) for verb in (Verb.DEVICE_COUNT, Verb.STATE))
    witness = await site.peer("c-main", [device_count, state])
    await eventually(lambda: witness.heard[device_count] and witness.heard[state])
    before = len(witness.heard[device_count]), len(witness.heard[state])
    birth = codec.encode(Presence(state=MemberState.READY, session=7, since=unix_ms()))
    await witness.session.publish(site.up.broadcast(Broadcast.NODE), birth)
    await eventually(lambda: len(witness.heard[device_count]) > before[0] and len(witness.heard[state]) > before[1])
    assert codec.decode(Presence, witness.heard[state][-1], limit=500).state is MemberState.READY
