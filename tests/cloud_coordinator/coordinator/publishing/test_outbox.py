"""Packets leave the coordinator only after their transaction is durable."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from fleetfed.cloud_coordinator.coordinator.publishing.lag import READING_BROKER_MESSAGE, Lag
from fleetfed.cloud_coordinator.coordinator.publishing.outbox import Outbox, Outgoing
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.errors import StorageError
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.topics import CLOUD_SITE, Broadcast, SiteTopics

TOPICS = SiteTopics("fleet", CLOUD_SITE)
PLAN = Outgoing(topic=TOPICS.broadcast(Broadcast.PLAN), payload=b"plan", retain=True)
STATUS = Outgoing(topic=TOPICS.broadcast(Broadcast.STATUS), payload=b"status", retain=True)


@pytest.fixture
def sent() -> list[Outgoing]:
    return []


@pytest.fixture
def outbox(tmp_path: Path, sent: list[Outgoing]) -> Iterator[Outbox]:
    store = CoordinatorStore(f"sqlite:///{tmp_path / 'coordinator.db'}", BlobStore(tmp_path / "blobs"))
    yield Outbox(store=store, topics=TOPICS, lag=Lag(), transport=sent.append)
    store.close()


def test_packets_wait_for_the_outermost_transaction(outbox: Outbox, sent: list[Outgoing]) -> None:
    with outbox.transaction():
        with outbox.transaction():
            outbox.send(PLAN)
        outbox.send(STATUS)
        assert not sent
    assert sent == [PLAN, STATUS]


def test_a_failed_transaction_sends_nothing_and_blocks_later_ones(outbox: Outbox, sent: list[Outgoing]) -> None:
    def fail() -> None:
        with outbox.transaction():
            outbox.send(PLAN)
            raise StorageError("disk full")

    with pytest.raises(StorageError, match="disk full"):
        fail()
    with pytest.raises(StorageError, match="an earlier write"), outbox.transaction():
        pass
    outbox.send(STATUS)
    assert sent == [STATUS]


def test_no_plan_is_published_during_a_catch_up(outbox: Outbox, sent: list[Outgoing]) -> None:
    outbox.lag.behind = READING_BROKER_MESSAGE
    outbox.send(PLAN)
    outbox.send(STATUS)
    assert sent == [STATUS]
