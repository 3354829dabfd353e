"""A real gateway on a real broker relays the model's files to its site, and clears obsolete ones."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest
from fleetfed_testing.waiting import eventually

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.blobs import part_count, wrap
from fleetfed.shared.wire.envelope import MessageKind, parse_header
from fleetfed.shared.wire.messages import (
    Manifest,
    Need,
    Release,
)
from fleetfed.shared.wire.topics import Broadcast, MemberKind, SiteTopics, Verb
from tests.gateway.scripted_site import Site


@pytest.mark.long_cases
async def test_chunk_lost_by_the_broker_is_republished_on_request(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet, north = site.fleet, SiteTopics("demo", "north")
    coordinator = await site.coordinator()
    await site.publish_model(coordinator, 1)
    gateway = site.gateway("g-north", "north")
    await site.start(gateway.run())
    manifest, _ = fleet.model(1)
    chunk = north.blob(manifest.full.digest, 1)
    watcher = await site.peer("watcher", [chunk])
    await eventually(lambda: watcher.heard[chunk])
    need = codec.encode(Need(digest=manifest.full.digest, missing=(1, 7000)))
    await watcher.session.publish(north.up(MemberKind.DEVICE, "watcher", Verb.NEED), need)
    await eventually(lambda: len(watcher.heard[chunk]) == 2)
    assert watcher.heard[chunk][0] == watcher.heard[chunk][1]
    # Three seconds later, after the machine's clock was set back by an hour:
    wall, steady = time.time_ns, time.clock_gettime_ns
    monkeypatch.setattr(time, "time_ns", lambda: wall() - 3600 * 10**9)
    monkeypatch.setattr(time, "clock_gettime_ns", lambda which: steady(which) + 3 * 10**9)
    await watcher.session.publish(north.up(MemberKind.DEVICE, "watcher", Verb.NEED), need)
    await eventually(lambda: len(watcher.heard[chunk]) == 3)


@pytest.mark.long_cases
async def test_a_new_model_replaces_the_old_ones_chunks(site: Site) -> None:
    fleet, north = site.fleet, SiteTopics("demo", "north")
    coordinator = await site.coordinator()
    await site.publish_model(coordinator, 1)
    gateway = site.gateway("g-north", "north")
    await site.start(gateway.run())
    old, new = (fleet.model(version)[0].full.digest for version in (1, 2))
    topics = [north.blob(old, 0), north.blob(new, 0), north.broadcast(Broadcast.MODEL)]
    watcher = await site.peer("watcher", topics)
    await eventually(lambda: watcher.heard[topics[0]])
    await site.publish_model(coordinator, 2)
    await eventually(lambda: watcher.heard[topics[1]])
    await eventually(lambda: watcher.last(topics[0]) == b"")
    assert parse_header(watcher.last(topics[2])).fields.kind is MessageKind.MANIFEST
    stale = fleet.manifest(1)
    await coordinator.session.publish(site.up.broadcast(Broadcast.MODEL), stale)
    await eventually(lambda: gateway.rejections.snapshot() == {"replayed": 1})
    assert watcher.last(topics[2]) != stale


@pytest.mark.long_cases
async def test_release_chunks_stay_retained_while_the_manifest_lists_the_release(site: Site) -> None:
    fleet, north = site.fleet, SiteTopics("demo", "north")
    coordinator = await site.coordinator()
    await site.publish_model(coordinator, 1)
    gateway = site.gateway("g-north", "north")
    await site.start(gateway.run())
    (old, _), (new, objects) = fleet.model(1), fleet.model(2)
    release = Release(version=1, sha256=old.sha256, card=old.card, file=old.full, decided=1)
    topics = [north.blob(old.full.digest, 0), north.blob(new.full.digest, 0), north.broadcast(Broadcast.MODEL)]
    watcher = await site.peer("watcher", topics)
    await eventually(lambda: watcher.heard[topics[0]])
    for item in objects:
        for index in range(len(item.ref.parts) // 16):
            await coordinator.session.publish(site.up.blob(item.ref.digest, index), item.chunk(index), retain=True)

    async def publish(manifest: Manifest) -> None:
        signed = fleet.coordinator.sign(MessageKind.MANIFEST, manifest, now=fleet.now).encode()
        await coordinator.session.publish(site.up.broadcast(Broadcast.MODEL), signed, retain=True)
        await eventually(lambda: watcher.last(topics[2]) == signed)

    await publish(replace(new, releases=(release,)))
    await eventually(lambda: watcher.heard[topics[1]])
    assert watcher.last(topics[0]) != b""
    # The same version again, of which applications now use the latest.
    await publish(replace(new, releases=(replace(new.releases[0], decided=2),)))
    await eventually(lambda: watcher.last(topics[0]) == b"")


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("decided", "signed_later", "is_relayed"),
    [((1,), False, False), ((1,), True, False), ((2,), False, False), ((2,), True, True), ((4,), False, True)],
    ids=["restored", "restored and signed again", "restored without the canary", "canary dropped", "clock set back"],
)
async def test_manifest_of_the_same_version_cannot_undo_a_release_decision(
    site: Site, decided: tuple[int, ...], signed_later: bool, is_relayed: bool
) -> None:
    fleet, topic = site.fleet, SiteTopics("demo", "north").broadcast(Broadcast.MODEL)
    coordinator, watcher = await site.coordinator(), await site.peer("watcher", [topic])
    await site.publish_model(coordinator, 1)
    gateway = site.gateway("g-north", "north")
    await site.start(gateway.run())
    await eventually(lambda: watcher.heard[topic])
    manifest, now = fleet.model(1)[0], fleet.time()
    release = Release(version=1, sha256=manifest.sha256, card=manifest.card, file=manifest.full, decided=1)

    async def publish(times: tuple[int, ...], at: int) -> bytes:
        body = replace(manifest, releases=tuple(replace(release, decided=each) for each in times))
        signed = fleet.coordinator.sign(MessageKind.MANIFEST, body, now=at).encode()
        await coordinator.session.publish(site.up.broadcast(Broadcast.MODEL), signed, retain=True)
        await eventually(lambda: watcher.last(topic) == signed or gateway.rejections.snapshot())
        return signed

    first = await publish((3, 2), now)
    second = await publish(decided, now + 1 if signed_later else now - 1)
    assert gateway.relay.signed_manifest == (second if is_relayed else first)


@pytest.mark.long_cases
async def test_model_with_a_new_chunk_size_is_relayed_again(site: Site) -> None:
    north, coordinator = SiteTopics("demo", "north"), await site.coordinator()
    device = await site.peer("d-0", [f"{north.root}/b/#"])
    await site.publish_model(coordinator, 1)
    await site.start(site.gateway("g-north", "north").run())
    manifest, (_, whole) = site.fleet.model(1)
    await eventually(lambda: device.heard[north.blob(whole.ref.digest, part_count(whole.ref) - 1)])
    finer = wrap(whole.data, raw_size=whole.ref.raw_size, chunk=16)
    signed = site.fleet.coordinator.sign(
        MessageKind.MANIFEST,
        replace(manifest, full=finer.ref, releases=(replace(manifest.releases[0], file=finer.ref),)),
        now=site.fleet.now,
    )
    await coordinator.session.publish(site.up.broadcast(Broadcast.MODEL), signed.encode(), retain=True)
    topics = [north.blob(finer.ref.digest, index) for index in range(part_count(finer.ref))]
    await eventually(lambda: device.heard[topics[-1]])
    assert b"".join(map(device.last, topics)) == whole.data
