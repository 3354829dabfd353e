"""Covers how a device publishes an update: a window of chunks at a time, and nothing without a connection."""

from typing import Any, cast

import pytest

from fleetfed.device.link.sender import Sender
from fleetfed.device.link.session import DeviceSession, PublishDone
from fleetfed.device.link.uploader import Uploader
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.topics import SiteTopics, Verb

ID = bytes(16)
UPDATE = bytes(range(250))
FRAMES = split(ID, UPDATE, chunk=50)


class Session:
    """Keeps what is published; the token of a message is its index."""

    def __init__(self) -> None:
        self.published: list[bytes] = []

    def publish(self, topic: str, payload: bytes, **options: Any) -> int:
        self.published.append(payload)
        return len(self.published) - 1


@pytest.fixture
def session() -> Session:
    return Session()


@pytest.fixture
def sender(session: Session) -> Sender:
    topics = SiteTopics("demo", "north")
    made = Sender(cast("DeviceSession", session), topics, "d-1")
    made.online = True
    return made


@pytest.fixture
def uploader(sender: Sender) -> Uploader:
    return Uploader(sender, clock=lambda: 0, on_progress=lambda _: None, chunk_bytes=50)


def test_each_publish_acknowledgment_releases_one_more_chunk(uploader: Uploader, session: Session) -> None:
    uploader.send_update(ID, UPDATE)
    for token in range(len(FRAMES)):
        assert session.published == FRAMES[: token + 2]
        uploader.on_publish_done(PublishDone(token))


def test_an_update_resumes_with_the_chunk_that_holds_the_first_missing_byte(
    uploader: Uploader, session: Session
) -> None:
    uploader.send_update(ID, UPDATE, start=160)
    assert session.published == FRAMES[3:]


def test_abandon_stops_only_the_upload_with_the_matching_id(uploader: Uploader, session: Session) -> None:
    uploader.send_update(ID, UPDATE)
    uploader.abandon(b"another")
    uploader.on_publish_done(PublishDone(0))
    uploader.abandon(ID)
    uploader.on_publish_done(PublishDone(1, rejected_code=0x87))
    assert session.published == FRAMES[:3]


def test_the_sender_counts_messages_that_the_broker_rejects(sender: Sender) -> None:
    sender.on_publish_done(PublishDone(0))
    sender.on_publish_done(PublishDone(1, rejected_code=0x87))
    assert sender.rejected == 1


def test_nothing_is_published_without_a_connection(sender: Sender, uploader: Uploader, session: Session) -> None:
    uploader.send_update(ID, UPDATE)
    sender.online = False
    uploader.on_disconnected()
    uploader.on_publish_done(PublishDone(0))
    sender.send(Verb.DECLINE, b"decline")
    uploader.send_update(ID, UPDATE)
    assert session.published == FRAMES[:2]
