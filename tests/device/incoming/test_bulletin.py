from __future__ import annotations

from pathlib import Path

from fleetfed_testing.bulletins import Bulletins
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.device.incoming.bulletin import MAX_TOPICS_FETCHED_AT_ONCE, RESUBSCRIBE_AFTER_MS, BulletinReader
from fleetfed.device.storage.store import DeviceStore
from fleetfed.shared.mqtt.download import WINDOW_CHUNKS
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.bulletin import BULLETIN_TOPICS, MessageCache
from fleetfed.shared.wire.results import RoundResult
from fleetfed.shared.wire.topics import DEVICE_BROADCASTS, Broadcast, SiteTopics

FLEET = SignedFleet()
SITE = SiteTopics("demo", "north")
BULLETIN = SITE.broadcast(Broadcast.BULLETIN)


class Link:
    """A gateway's retained messages, and a reader that subscribes to them."""

    def __init__(self) -> None:
        self.bulletins = Bulletins(SITE)
        self.retained: dict[str, bytes] = {}
        self.filters: set[str] = set()
        self.asked: list[str] = []
        self.now = 0
        self.reader = BulletinReader(self, SITE, MessageCache())

    def subscribe(self, *filters: str) -> None:
        self.filters.update(filters)
        self.asked += filters
        assert len(self.filters) <= MAX_TOPICS_FETCHED_AT_ONCE

    def unsubscribe(self, *filters: str) -> None:
        self.filters.difference_update(filters)

    def publish_round(self, number: int) -> tuple[list[bytes], dict[str, bytes]]:
        """Return the round's bulletins, and its messages by topic."""
        plan, signed = FLEET.plan(number)
        cosign = FLEET.cosign(plan, signed.header.hash, FLEET.signer("g-north", Role.GATEWAY))
        results = FLEET.results(RoundResult(round=number, plan=signed.header.hash[:8]))
        payloads = FLEET.manifest(number), results, signed.encode(), cosign.encode()
        messages, bulletins = dict(zip(map(SITE.broadcast, BULLETIN_TOPICS), payloads, strict=True)), []
        for topic, payload in messages.items():
            self.retained.update(self.bulletins.announce(topic, payload))
            bulletins.append(self.retained[BULLETIN])
        return bulletins, messages

    def hear(self, *bulletins: bytes) -> list[tuple[str, bytes]]:
        return [each for payload in bulletins for each in self.reader.receive(BULLETIN, payload, self.now)]

    def answer(self) -> list[tuple[str, bytes]]:
        """Deliver the retained message of each subscription."""
        found = []
        while self.asked:
            topic = self.asked.pop(0)
            found += self.reader.receive(topic, self.retained[topic], self.now)
        return found


def test_a_device_stays_within_the_subscription_limit() -> None:
    assert len(DEVICE_BROADCASTS) + 1 + MAX_TOPICS_FETCHED_AT_ONCE + WINDOW_CHUNKS <= limits.MAX_SUBSCRIPTIONS


def test_without_a_gap_each_message_arrives_once_and_nothing_is_subscribed() -> None:
    link = Link()
    for number in (1, 2, 3):
        bulletins, messages = link.publish_round(number)
        assert link.hear(*bulletins, bulletins[-1]) == list(messages.items())
    assert not link.asked
    link.reader.deliver_again()
    assert link.hear(bulletins[-1]) == list(messages.items())


def test_after_a_gap_the_full_messages_are_fetched_once() -> None:
    link = Link()
    link.publish_round(1)
    bulletins, messages = link.publish_round(2)
    assert dict(link.hear(bulletins[-1]) + link.answer()) == messages
    assert not link.filters
    bulletins, messages = link.publish_round(3)
    assert dict(link.hear(*bulletins)) == messages
    assert not link.asked


def test_an_old_bulletin_does_not_end_a_fetch() -> None:
    link = Link()
    old, _ = link.publish_round(1)
    link.hear(*old)
    link.publish_round(2)
    bulletins, messages = link.publish_round(3)
    assert messages.items() <= dict(link.hear(bulletins[-1], old[-1]) + link.answer()).items()


def test_a_topic_that_is_behind_the_bulletin_stays_subscribed() -> None:
    link, plan = Link(), SITE.broadcast(Broadcast.PLAN)
    _, old = link.publish_round(1)
    bulletins, messages = link.publish_round(2)
    link.retained[plan] = old[plan]
    link.hear(bulletins[-1])
    link.answer()
    assert link.filters == {plan}
    assert link.reader.receive(plan, messages[plan], link.now) == [(plan, messages[plan])]
    assert not link.reader.is_fetching


def test_unanswered_subscription_is_renewed_after_a_timeout() -> None:
    link = Link()
    bulletins, _ = link.publish_round(1)
    link.hear(bulletins[-1], bulletins[-1])
    assert len(link.asked) == MAX_TOPICS_FETCHED_AT_ONCE
    link.now += RESUBSCRIBE_AFTER_MS
    link.hear(bulletins[-1])
    assert len(link.asked) == 2 * MAX_TOPICS_FETCHED_AT_ONCE


def test_stale_subscription_from_a_previous_process_is_removed() -> None:
    link, plan = Link(), SITE.broadcast(Broadcast.PLAN)
    link.filters.add(plan)
    assert link.reader.receive(plan, b"anything", link.now) == [(plan, b"anything")]
    assert not link.filters


def test_stored_messages_leave_no_gap_after_a_restart_and_corrupt_ones_are_ignored(tmp_path: Path) -> None:
    link, store = Link(), DeviceStore(tmp_path)
    link.hear(*link.publish_round(1)[0])
    store.save_messages(link.reader.cache)
    link.reader = BulletinReader(link, SITE, store.messages())
    bulletins, messages = link.publish_round(2)
    assert messages.items() <= dict(link.hear(*bulletins)).items()
    assert not link.asked
    (tmp_path / "messages").write_bytes(b"corrupt")
    assert not store.messages().messages
    store.close()
