"""Downloads from the retained topics of real brokers."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from fleetfed_testing.brokers import RunningBroker
from fleetfed_testing.mqtt_peer import MakePeer, Peer

from fleetfed.shared.mqtt.fetcher import Fetcher
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.blobs import Publishable, make_publishable, part_count
from fleetfed.shared.wire.topics import BlobTopic, SiteTopics, parse

TOPICS = SiteTopics("demo", "north")


async def publish(publisher: Peer, item: Publishable, indices: range) -> None:
    for index in indices:
        await publisher.session.publish(TOPICS.blob(item.ref.digest, index), item.chunk(index), retain=True)


async def pass_chunks(reader: Peer, fetcher: Fetcher) -> None:
    while True:
        await reader.until(lambda: reader.messages)
        topic, payload, _ = reader.messages.pop(0)
        where = parse(topic)
        assert isinstance(where, BlobTopic)
        fetcher.chunk(where, payload)


@pytest.mark.long_cases
async def test_interrupted_download_yields_to_another_and_then_resumes(
    any_broker: RunningBroker, peer: MakePeer, tmp_path: Path
) -> None:
    publisher, reader = await peer(any_broker.config("d-1")), await peer(any_broker.config("d-2"))
    contents = os.urandom(2000), os.urandom(1000)
    large, small = (make_publishable(raw, chunk=300) for raw in contents)
    await publish(publisher, large, range(3))
    await publish(publisher, small, range(part_count(small.ref)))
    store = BlobStore(tmp_path / "blobs")
    fetcher = Fetcher(reader.session, TOPICS, store, on_progress=print)
    passing = asyncio.create_task(pass_chunks(reader, fetcher))

    stalled = asyncio.create_task(fetcher.fetch(large.ref, unless=lambda: True))
    await asyncio.sleep(0)
    fetcher.wake()
    assert not await stalled
    assert await fetcher.fetch(small.ref)
    assert len(store.find_chunks(large.ref)) < 3, "the interrupted download subscribed to nothing more"

    await publish(publisher, large, range(3, part_count(large.ref)))
    assert await fetcher.fetch(large.ref)
    assert (store.unpack(large.ref), store.unpack(small.ref)) == contents
    passing.cancel()
