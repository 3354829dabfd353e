"""Route messages from publishers to subscribers, and limit how much may be queued. No I/O."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from fleetfed.broker.acl import Access, Acl
from fleetfed.broker.config import BrokerLimits
from fleetfed.broker.embedded.packets import SubAck, Subscribe, UnsubAck, Unsubscribe
from fleetfed.broker.embedded.properties import PacketError
from fleetfed.broker.embedded.retained import RetainedStore
from fleetfed.broker.embedded.sessions import (
    ApplicationMessage,
    Client,
    ClientSession,
    Delivery,
    Grant,
    Speaker,
    speaker_on,
)
from fleetfed.broker.embedded.store import BrokerStore
from fleetfed.broker.embedded.timers import Timers
from fleetfed.broker.embedded.topictree import SubscriptionTree, intersect, split_shared
from fleetfed.shared.mqtt.reasons import ReasonCode
from fleetfed.shared.node.rate_limit import RateLimiter
from fleetfed.shared.wire.limits import transfer_seconds
from fleetfed.shared.wire.topics import site_root

_CACHED_TOPICS: Final = 4096
_RATE_SECONDS: Final = 10
"""Seconds over which a member's rate is averaged."""
_REPLAY_SLICE: Final = 256
"""Retained messages that are queued for one subscriber before others are served."""
_REPLAY_AHEAD: Final = 1 << 20
"""Bytes in a subscriber's queue from which further retained messages wait until it has taken some."""
_NONE: Final[list[ClientSession]] = []


def _limiter(rate: int) -> RateLimiter | None:
    """Return a limiter for a rate per second; None for no limit."""
    return RateLimiter(rate=rate, burst=_RATE_SECONDS * rate) if rate else None


def _bytes_behind(connection: Client) -> int:
    """Return the bytes queued for a connection's session."""
    assert connection.session is not None
    return sum(item.message.size for item in connection.session.deliveries() if item.message.speaker is Speaker.NODE)


class _Target(NamedTuple):
    """A subscriber of a topic, with its options."""

    session: ClientSession
    qos: int
    no_local: bool
    retain_as_published: bool


class _Route(NamedTuple):
    """The subscribers of a topic."""

    targets: tuple[_Target, ...]
    groups: tuple[dict[ClientSession, Grant], ...]
    speaker: Speaker


class Router:
    """Subscriptions, retained messages, queues, and flow control between publishers and subscribers.

    Messages for connected subscribers are never dropped at QoS 1 and 2. Instead their publishers wait, as members do
    for their node: while a subscriber has more than ``high_water`` bytes queued, acknowledgements of messages for it
    are held back; while all subscribers together have more than ``memory_high_water``, clients that have nothing to
    acknowledge are not read; and a subscriber that makes no progress for ``stall_timeout`` is disconnected, so that no
    publisher waits forever.

    A node never waits for its members. If they leave more than ``memory_high_water`` of its messages in the queues, the
    member that is furthest behind is disconnected.

    Attributes:
        limits: limits on clients, messages and memory.
        incidents: what was rejected, dropped or cut off since the start, by kind.
        store: keeps durable state.
        now: time of the current call.
        timers: scheduled actions.
        connections: all open connections.
        sessions: all sessions, connected or not, by client id.
        retained: the retained messages.
        memory: bytes of messages queued for connected subscribers, each message counted once, without ``node_memory``.
        node_memory: the same for messages from nodes to their members.
        offline_bytes: bytes queued for offline sessions.
        memory_paused: connections that are not read because ``memory`` is above its mark.
        urgent: set when connections must stop being read at once, before anything else is; the caller resets it.
    """

    def __init__(self, limits: BrokerLimits, acl: Acl | None, store: BrokerStore, now: float) -> None:
        self.limits = limits
        self.incidents: Counter[str] = Counter()
        self.store = store
        self.now = now
        self.timers = Timers()
        self.connections: dict[Client, None] = {}
        self.sessions: dict[str, ClientSession] = {}
        self.retained = RetainedStore(limits, store)
        self.memory = 0
        self.node_memory = 0
        self.offline_bytes = 0
        self.memory_paused: dict[Client, None] = {}
        self.urgent = False
        self._sites_paused: set[str | None] = set()
        self._acl = acl
        self._tree: SubscriptionTree[ClientSession, Grant] = SubscriptionTree()
        self._routes: dict[str, _Route] = {}
        self._may_write: dict[tuple[str | None, str, str], bool] = {}
        self._dirty: list[Client] = []
        self._share_turn = 0
        self._messages = _limiter(limits.max_message_rate)
        self._bytes = _limiter(limits.max_byte_rate)

    def take_dirty(self) -> list[Client]:
        """Return the connections with output or a changed state, each once."""
        dirty, self._dirty = self._dirty, []
        for connection in dirty:
            connection.dirty = False
        return dirty

    def mark_dirty(self, connection: Client) -> None:
        """Add ``connection`` to the result of the next `take_dirty`."""
        if not connection.dirty:
            connection.dirty = True
            self._dirty.append(connection)

    def set_acl(self, acl: Acl | None) -> None:
        """Replace the access rules, for live connections too."""
        self._acl = acl
        self._routes.clear()
        self._may_write.clear()

    # ------------------------------------------------------------------------------------------ subscriptions

    def subscribe(self, connection: Client, session: ClientSession, packet: Subscribe) -> None:
        """Grant the filters, acknowledge, then deliver the retained messages."""
        codes: list[int] = []
        for item in packet.subscriptions:
            split = split_shared(item.topic_filter)
            if split is None:
                codes.append(ReasonCode.TOPIC_FILTER_INVALID if connection.v5 else 0x80)
                continue
            group, topic_filter = split
            if group is not None and item.no_local:
                raise PacketError(ReasonCode.PROTOCOL_ERROR, "a shared subscription must not set No Local")
            known = item.topic_filter in session.subscriptions
            if not known and len(session.subscriptions) >= self.limits.max_subscriptions:
                codes.append(ReasonCode.QUOTA_EXCEEDED if connection.v5 else 0x80)
                continue
            grant = Grant(item.qos, item.no_local, item.retain_as_published)
            session.subscriptions[item.topic_filter] = grant
            self._tree.add(topic_filter, session, grant, group)
            if session.durable:
                self.store.save_subscription(session.client_id, item.topic_filter, grant)
            codes.append(item.qos)
            if group is None and (item.retain_handling == 0 or (item.retain_handling == 1 and not known)):
                session.replays[topic_filter] = self._find_retained(session, topic_filter, grant)
        self._routes.clear()
        connection.send(SubAck(packet_id=packet.packet_id, codes=tuple(codes)))
        if not session.replay_due:
            self._replay(session)

    def _find_retained(
        self, session: ClientSession, topic_filter: str, grant: Grant
    ) -> Iterator[tuple[ApplicationMessage, int]]:
        """Yield the retained messages for a new subscription with their QoS; they are looked up lazily."""
        for selected in self._readable(session, topic_filter):
            for message in self.retained.match(selected, self.now):
                if self.is_allowed(Access.READ, message.topic, session):
                    yield message, min(message.qos, grant.qos)

    def _readable(self, session: ClientSession, topic_filter: str) -> list[str]:
        """Return the parts of ``topic_filter`` that the client may read, so that a wide filter costs only those."""
        if self._acl is None:
            return [topic_filter]
        found: list[str] = []
        for granted in self._acl.granted(Access.READ, username=session.username, client_id=session.client_id):
            both = intersect(topic_filter, granted)
            if both is not None and not any(intersect(both, other) == both for other in found):
                found.append(both)
        return found

    def resume_replay(self, session: ClientSession) -> None:
        """Continue to deliver retained messages to new subscriptions, after all other sessions were served."""
        if session.replays and not session.replay_due:
            session.replay_due = True
            self.timers.call_at(self.now, lambda: self._replay(session))

    def _replay(self, session: ClientSession) -> None:
        """Queue the next retained messages for new subscriptions, as far as the client has taken the previous ones."""
        session.replay_due = False
        for _ in range(_REPLAY_SLICE):
            if not session.replays or session.connection is None or session.pending_bytes >= _REPLAY_AHEAD:
                return
            topic_filter = next(iter(session.replays))
            found = next(session.replays[topic_filter], None)
            if found is None:
                del session.replays[topic_filter]
            else:
                self.deliver(session, *found, True)
        self.resume_replay(session)

    def unsubscribe(self, connection: Client, session: ClientSession, packet: Unsubscribe) -> None:
        """Remove the filters and acknowledge."""
        codes: list[int] = []
        for text in packet.filters:
            if session.subscriptions.pop(text, None) is None:
                codes.append(ReasonCode.NO_SUBSCRIPTION_EXISTED)
                continue
            self.drop_filter(session, text)
            session.replays.pop(text, None)
            if session.durable:
                self.store.delete_subscription(session.client_id, text)
            codes.append(ReasonCode.SUCCESS)
        connection.send(UnsubAck(packet_id=packet.packet_id, codes=tuple(codes)))

    def add_filter(self, session: ClientSession, text: str, grant: Grant) -> None:
        """Add a restored subscription to the tree; ``text`` was checked when it was made."""
        split = split_shared(text)
        assert split is not None
        self._tree.add(split[1], session, grant, split[0])

    def drop_filter(self, session: ClientSession, text: str) -> None:
        """Remove a subscription from the tree."""
        split = split_shared(text)
        assert split is not None
        self._tree.remove(split[1], session, split[0])
        self._routes.clear()

    def is_allowed(self, access: Access, topic: str, session: ClientSession) -> bool:
        """Return whether the session's client has ``access`` to ``topic``."""
        if self._acl is None:
            return not (access is Access.WRITE and topic.startswith("$SYS"))
        return self._acl.allows(access, topic, username=session.username, client_id=session.client_id)

    # ------------------------------------------------------------------------------------------ routing

    def publish(
        self, message: ApplicationMessage, origin: ClientSession, *, checked: bool = False
    ) -> tuple[int, list[ClientSession]]:
        """Route a message.

        Returns:
            the reason code for the publisher, and the connected subscribers that are congested: the
            acknowledgement waits for all of them.
        """
        topic = message.topic
        if not checked:
            key = (origin.username, origin.client_id, topic)
            allowed = self._may_write.get(key)
            if allowed is None:
                if len(self._may_write) >= _CACHED_TOPICS:
                    self._may_write.clear()
                allowed = self._may_write[key] = self.is_allowed(Access.WRITE, topic, origin)
            if not allowed:
                self.incidents["denied_publish"] += 1
                return ReasonCode.NOT_AUTHORIZED, _NONE
        route = self._routes.get(topic) or self._find_route(topic)
        message.speaker = route.speaker
        if message.retain and not self.retained.put(message, self.now):
            self.incidents["retained_rejected"] += 1
            return ReasonCode.QUOTA_EXCEEDED, _NONE
        congested, taken, lost = _NONE, 0, 0
        high_water = self.limits.high_water if route.speaker is not Speaker.NODE else sys.maxsize
        for session, granted, no_local, as_published in route.targets:
            if no_local and session is origin:
                continue
            if self.deliver(session, message, min(message.qos, granted), message.retain and as_published):
                taken += 1
                if session.pending_bytes > high_water and session.connection is not None:
                    congested = [*congested, session]
            else:
                lost += 1
        for group in route.groups:
            chosen = self._choose(group, topic)
            if chosen is None:
                continue
            session, grant = chosen
            if self.deliver(
                session, message, min(message.qos, grant.qos), message.retain and grant.retain_as_published
            ):
                taken += 1
                if session.pending_bytes > high_water and session.connection is not None:
                    congested = [*congested, session]
            else:
                lost += 1
        if taken:
            return ReasonCode.SUCCESS, congested
        return (ReasonCode.QUOTA_EXCEEDED if lost else ReasonCode.NO_MATCHING_SUBSCRIBERS), _NONE

    def _find_route(self, topic: str) -> _Route:
        plain, groups = self._tree.match(topic)
        merged: dict[ClientSession, _Target] = {}
        for subscribers in plain:
            for session, grant in subscribers.items():
                old = merged.get(session)
                if old is None:
                    if not self.is_allowed(Access.READ, topic, session):
                        continue
                    merged[session] = _Target(session, grant.qos, grant.no_local, grant.retain_as_published)
                else:
                    # MQTT 5 §3.3.4 allows one copy with the highest QoS for overlapping subscriptions.
                    merged[session] = _Target(
                        session,
                        max(old.qos, grant.qos),
                        old.no_local and grant.no_local,
                        old.retain_as_published or grant.retain_as_published,
                    )
        if len(self._routes) >= _CACHED_TOPICS:
            self._routes.clear()
        route = self._routes[topic] = _Route(tuple(merged.values()), tuple(groups), speaker_on(topic))
        return route

    def _choose(self, group: dict[ClientSession, Grant], topic: str) -> tuple[ClientSession, Grant] | None:
        """Return the next member of a shared group: one with room before a congested one, an offline one last."""
        members = [item for item in group.items() if self.is_allowed(Access.READ, topic, item[0])]
        online = [item for item in members if item[0].connection is not None]
        free = [item for item in online if item[0].pending_bytes <= self.limits.high_water]
        candidates = free or online or members
        if not candidates:
            return None
        self._share_turn += 1
        return candidates[self._share_turn % len(candidates)]

    def deliver(self, session: ClientSession, message: ApplicationMessage, qos: int, retain: bool) -> bool:
        """Queue a message for a session; return ``False`` if there was no room for a message that it should get."""
        connection = session.connection
        size = message.size
        if connection is None:
            if qos == 0:
                return True
            if (
                len(session.queue) >= self.limits.max_queued_messages
                or session.pending_bytes + size > self.limits.max_queued_bytes
                or not self._offline_room(session, size)
            ):
                self.incidents["dropped_offline"] += 1
                return False
            self.offline_bytes += size
        else:
            if session.pending_bytes > self.limits.high_water:
                if qos == 0:
                    self.incidents["dropped_qos0"] += 1
                    return True
                if not session.stall_armed:
                    session.stall_armed = True
                    self.timers.call_at(self.now + self.limits.stall_timeout, lambda: self._check_stall(session))
            if session.pending_bytes == 0:
                session.progress_at = self.now
                if connection in self.memory_paused:
                    # The client has something to acknowledge now, so it must be read.
                    del self.memory_paused[connection]
                    connection.memory_available()
            self.hold(message)
            if not connection.dirty:
                connection.dirty = True
                self._dirty.append(connection)
        item = Delivery(message, qos, retain)
        if qos and session.durable:
            self.store.add_delivery(session.client_id, item, self.now)
        session.queue.append(item)
        session.pending_bytes += size
        return True

    def _offline_room(self, session: ClientSession, size: int) -> bool:
        """Return whether an offline session may keep ``size`` more bytes; trim the largest offline queue if needed."""
        if self.offline_bytes + size <= self.limits.max_offline_bytes:
            return True
        offline = (item for item in self.sessions.values() if item.connection is None)
        largest = max(offline, key=lambda item: item.pending_bytes)
        if largest.pending_bytes <= session.pending_bytes + size:
            return False
        # Dropping half of the queue at once saves the same search for the next messages.
        for _ in range(len(largest.queue) + 1 >> 1):
            self.incidents["dropped_offline"] += 1
            self.finish_delivery(largest, largest.queue.pop())
        return self.offline_bytes + size <= self.limits.max_offline_bytes

    # ------------------------------------------------------------------------------------------ flow control

    def limit_rate(self, connection: Client, message: ApplicationMessage) -> None:
        """Stop reading a member for a while if it publishes above its rate."""
        session = connection.session
        assert session is not None
        wait = 0.0
        if self._messages is not None:
            wait = self._messages.spend(session.client_id, now=self.now)
        if self._bytes is not None:
            wait = max(wait, self._bytes.spend(session.client_id, now=self.now, cost=message.size))
        if wait > 0:
            self.incidents["rate_limited"] += 1
            connection.pause_for_rate(self.now + wait)

    def finish_delivery(self, session: ClientSession, item: Delivery) -> None:
        """Account for a finished delivery: acknowledged, sent at QoS 0, expired or dropped."""
        message = item.message
        session.pending_bytes -= message.size
        if item.row:
            self.store.delete_delivery(item)
        if session.connection is None:
            self.offline_bytes -= message.size
            return
        session.progress_at = self.now
        self.unhold(message)
        if session.replays and session.pending_bytes <= _REPLAY_AHEAD >> 1:
            self.resume_replay(session)
        if session.tickets and session.pending_bytes <= self.limits.high_water >> 1:
            self.release_acknowledgements(session)

    def release_acknowledgements(self, session: ClientSession) -> None:
        """Release the acknowledgements that this session has held back."""
        tickets, session.tickets = session.tickets, []
        for ticket in tickets:
            ticket.waiting -= 1
            if not ticket.waiting:
                ticket.connection.send_acknowledgements()

    def relieve_memory(self, publisher: Client, topic: str, *, congested: bool) -> None:
        """Stop reading publishers while connected subscribers have too much queued.

        All publishers stop at once, not only ``publisher``: otherwise a thousand clients that send one message each
        would never be stopped. If only one site's node is slow, only that site's members wait, as long as that is
        enough.
        """
        site = site_root(topic) if self.memory <= 2 * self.limits.memory_high_water else None
        if site is not None and not congested:
            return
        found = [publisher]
        if site not in self._sites_paused:
            self._sites_paused.add(site)
            found += [each for each in self.connections if site is None or each.site == site]
        for connection in found:
            if connection not in self.memory_paused and connection.memory_short():
                self.memory_paused[connection] = None
                self.urgent = True

    def drop_furthest_behind(self) -> None:
        """Disconnect the member with the most unread bytes from its node."""
        connected = (connection for connection in self.connections if connection.session is not None)
        furthest = max(connected, key=_bytes_behind, default=None)
        if furthest is not None:
            self.incidents["stalled_disconnected"] += 1
            furthest.close(ReasonCode.QUOTA_EXCEEDED)

    def hold(self, message: ApplicationMessage) -> None:
        """Count a message for one more connected session."""
        if message.holders == 0:
            if message.speaker is Speaker.NODE:
                self.node_memory += message.size
            else:
                self.memory += message.size
        message.holders += 1

    def unhold(self, message: ApplicationMessage) -> None:
        """Count a message for one fewer connected session."""
        message.holders -= 1
        if message.holders == 0:
            if message.speaker is Speaker.NODE:
                self.node_memory -= message.size
                return
            self.memory -= message.size
            if self.memory_paused and self.memory <= self.limits.memory_high_water >> 1:
                paused, self.memory_paused = self.memory_paused, {}
                self._sites_paused.clear()
                for connection in paused:
                    connection.memory_available()

    def is_stalled(self, session: ClientSession) -> bool:
        """Return whether the client has taken nothing for too long although messages are queued."""
        return session.pending_bytes > 0 and self.now >= self._stalls_at(session)

    def _stalls_at(self, session: ClientSession) -> float:
        """Return when a client counts as stalled. It cannot acknowledge a message before its link has carried it."""
        oldest = next(iter(session.in_flight.values()), None)
        return session.progress_at + self.limits.stall_timeout + transfer_seconds(oldest.message.size if oldest else 0)

    def _check_stall(self, session: ClientSession) -> None:
        session.stall_armed = False
        connection = session.connection
        if connection is None or session.pending_bytes <= self.limits.high_water:
            return
        if self.is_stalled(session):
            self.incidents["stalled_disconnected"] += 1
            connection.close(ReasonCode.QUOTA_EXCEEDED)
        else:
            session.stall_armed = True
            self.timers.call_at(self._stalls_at(session), lambda: self._check_stall(session))
