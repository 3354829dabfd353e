"""The core of the embedded broker: connections, sessions, wills and timers. No I/O.

Time is an argument, in seconds of any monotonic clock, and so is randomness (`make_id`). Bytes go through
`fleetfed.broker.embedded.connection.Connection`. A server uses it like this::

    broker = Broker(limits=Limits(), acl=acl, make_id=..., now=0.0)
    connection = broker.open("d-07", now)             # a client whose certificate says d-07
    connection.receive_data(data, now)
    for each in broker.take_dirty():
        write(each, each.data_to_send())
    ...
    broker.handle_timer(now)                          # not later than broker.next_deadline()
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, cast

from fleetfed.broker.acl import Access, Acl
from fleetfed.broker.config import BrokerLimits
from fleetfed.broker.embedded.connection import Connection
from fleetfed.broker.embedded.packets import ConnAck, Connect, Disconnect, WillMessage
from fleetfed.broker.embedded.properties import PacketError, Properties, Property, PropertyValue, write_property_list
from fleetfed.broker.embedded.router import Router
from fleetfed.broker.embedded.sessions import FORWARDED, ApplicationMessage, Client, ClientSession, speaker_on
from fleetfed.broker.embedded.store import NO_STORE, BrokerStore
from fleetfed.shared.mqtt.reasons import ReasonCode

_LOG = logging.getLogger(__name__)

_NEVER: Final = 0xFFFF_FFFF
"""A session expiry of MQTT 5 that means "does not expire"."""
_SWEEP_SECONDS: Final = 60.0
_SILENCE_CHECK_SECONDS: Final = 1.0

# MQTT 3.1.1 §3.2.2.3 has only five rejections.
_RETURN_CODES: Final[dict[int, int]] = {
    ReasonCode.UNSUPPORTED_PROTOCOL_VERSION: 1,
    ReasonCode.CLIENT_ID_NOT_VALID: 2,
    ReasonCode.SERVER_UNAVAILABLE: 3,
    ReasonCode.SERVER_BUSY: 3,
    ReasonCode.QUOTA_EXCEEDED: 3,
    ReasonCode.BAD_USER_NAME_OR_PASSWORD: 4,
}


class Broker:
    """The sessions of one broker, from CONNECT to their end.

    Attributes:
        router: subscriptions, queues and flow control.
    """

    def __init__(
        self,
        *,
        limits: BrokerLimits,
        acl: Acl | None,
        make_id: Callable[[], str],
        now: float,
        store: BrokerStore = NO_STORE,
    ) -> None:
        """Restore the durable state from ``store``.

        Args:
            limits: limits on clients, messages and memory.
            acl: access rules; ``None`` allows everything.
            make_id: returns an id for a client that connects without one.
            now: the current time.
            store: keeps durable state.
        """
        self.router = Router(limits, acl, store, now)
        self._limits = limits
        self._timers = self.router.timers
        self._make_id = make_id
        self._store = store
        self._sessions = self.router.sessions
        self._checking_silence = False
        self._reported = 0
        self._restore()
        self._timers.call_at(now + _SWEEP_SECONDS, self._sweep)

    # ------------------------------------------------------------------------------------------ for the adapter

    def open(self, identity: str | None, now: float) -> Connection:
        """Create the connection of a new transport; ``identity`` is the name that its certificate proves."""
        self.router.now = now
        connection = Connection(self, self.router, identity, now)
        self.router.connections[connection] = None
        if len(self.router.connections) > self._limits.max_connections:
            self.router.incidents["connections_refused"] += 1
            connection.close(ReasonCode.SERVER_BUSY)
        elif not self._checking_silence:
            self._checking_silence = True
            self._timers.call_at(now + _SILENCE_CHECK_SECONDS, self._disconnect_silent)
        return connection

    def take_dirty(self) -> list[Connection]:
        """Return the connections with output or a changed state, each once."""
        return cast("list[Connection]", self.router.take_dirty())

    def take_urgent(self) -> bool:
        """Return, and reset, whether some connections must stop being read before anything else happens."""
        urgent, self.router.urgent = self.router.urgent, False
        return urgent

    def next_deadline(self) -> float | None:
        """Return the latest time for the next call of `handle_timer`."""
        return self._timers.next_deadline()

    def handle_timer(self, now: float) -> None:
        """Run everything that is due."""
        self.router.now = now
        self._timers.run(now)

    def set_acl(self, acl: Acl | None) -> None:
        """Replace the access rules, for live connections too."""
        self.router.set_acl(acl)

    def commit(self) -> None:
        """Make all changes so far durable; call it before sending acknowledgements."""
        self._store.commit()

    def shut_down(self, now: float) -> None:
        """Close all connections because the broker stops; durable sessions remain."""
        self.router.now = now
        for connection in list(self.router.connections):
            connection.close(ReasonCode.SERVER_SHUTTING_DOWN)

    # ------------------------------------------------------------------------------------------ CONNECT

    def connect(self, connection: Connection, packet: Connect) -> None:
        """Open or resume the session that a CONNECT asks for, or reject it."""
        v5 = connection.v5 = packet.version == 5
        properties: dict[int, PropertyValue] = {}
        if connection.identity is not None:
            # The certificate's name replaces whatever user name and client id the client sends.
            client_id = username = connection.identity
        else:
            username = packet.username  # type: ignore[assignment]
            client_id = packet.client_id
        if not client_id:
            if not packet.clean_start and not v5:
                self._refuse_connect(connection, ReasonCode.CLIENT_ID_NOT_VALID)
                return
            client_id = self._make_id()
        if v5 and client_id != packet.client_id and not packet.client_id:
            properties[Property.ASSIGNED_CLIENT_ID] = client_id
        if Property.AUTHENTICATION_METHOD in packet.properties:
            self._refuse_connect(connection, ReasonCode.BAD_AUTHENTICATION_METHOD)
            return
        session = self._sessions.get(client_id)
        if session is not None and session.username != username:
            self.router.incidents["theft_rejected"] += 1
            self._refuse_connect(connection, ReasonCode.CLIENT_ID_NOT_VALID)
            return
        if session is None and len(self._sessions) >= self._limits.max_sessions:
            self._refuse_connect(connection, ReasonCode.QUOTA_EXCEEDED)
            return
        if session is not None and session.connection is not None:
            self._take_over(session, session.connection, clean=packet.clean_start)
            session = self._sessions.get(client_id)
        if session is not None and packet.clean_start:
            self._remove_session(session)
            session = None
        present = session is not None
        if session is None:
            session = self._sessions[client_id] = ClientSession(client_id, username)
        session.will_due = None
        session.will = packet.will
        session.expiry = self._expiry(packet, properties)
        session.expires_at = None
        keepalive = packet.keepalive
        if v5 and not 0 < keepalive <= self._limits.max_keepalive:
            keepalive = self._limits.max_keepalive
            properties[Property.SERVER_KEEP_ALIVE] = keepalive
        connection.keepalive = keepalive
        asked = packet.properties.get(Property.RECEIVE_MAXIMUM, self._limits.max_inflight)
        connection.send_quota = min(int(asked), self._limits.max_inflight)  # type: ignore[arg-type]
        connection.max_packet = int(packet.properties.get(Property.MAXIMUM_PACKET_SIZE, _NEVER))  # type: ignore[arg-type]
        properties[Property.RECEIVE_MAXIMUM] = self._limits.receive_maximum
        properties[Property.MAXIMUM_PACKET_SIZE] = self._limits.max_packet
        properties[Property.SUBSCRIPTION_ID_AVAILABLE] = 0
        connection.send(ConnAck(session_present=present, code=0, properties=properties))
        self._attach(session, connection)
        if session.durable:
            session.stored = True
            self._store.save_session(session, self.router.now)

    def _expiry(self, packet: Connect, properties: dict[int, PropertyValue]) -> float:
        longest = self._limits.max_session_expiry
        if packet.version != 5:
            return 0.0 if packet.clean_start else float(longest)
        asked = packet.properties.get(Property.SESSION_EXPIRY, 0)
        assert isinstance(asked, int)
        if asked > longest:
            properties[Property.SESSION_EXPIRY] = longest
            return float(longest)
        return float(asked)

    def _refuse_connect(self, connection: Connection, code: ReasonCode) -> None:
        self.router.incidents["connections_refused"] += 1
        number = int(code) if connection.v5 else _RETURN_CODES.get(code, 5)
        connection.send(ConnAck(session_present=False, code=number))
        connection.close(code)

    def _attach(self, session: ClientSession, connection: Connection) -> None:
        for item in session.deliveries():
            self.router.offline_bytes -= item.message.size
            self.router.hold(item.message)
        for item in session.in_flight.values():
            item.sent = False
        connection.resend.extend(session.in_flight)
        session.connection = connection
        self.router.resume_replay(session)
        session.progress_at = self.router.now
        connection.session = session

    def _take_over(self, session: ClientSession, old: Client, *, clean: bool) -> None:
        if session.will is not None and not clean and _seconds(session.will.properties, Property.WILL_DELAY):
            session.will = None  # MQTT 5 §3.1.3.2.2: a session that resumes in time sends no will
        old.close(ReasonCode.SESSION_TAKEN_OVER)

    # ------------------------------------------------------------------------------------------ the end of one

    def handle_disconnect(self, connection: Connection, session: ClientSession, packet: Disconnect) -> None:
        """Handle DISCONNECT: drop the will unless the client asks for it."""
        asked = packet.properties.get(Property.SESSION_EXPIRY)
        if isinstance(asked, int):
            if asked and not session.expiry:
                raise PacketError(
                    ReasonCode.PROTOCOL_ERROR, "the session expiry was 0 in CONNECT, so DISCONNECT must not change it"
                )
            session.expiry = float(min(asked, self._limits.max_session_expiry))
        if packet.code != ReasonCode.DISCONNECT_WITH_WILL:
            session.will = None
        # A DISCONNECT is not answered.
        connection.v5 = False
        connection.close(ReasonCode.SUCCESS)

    def detach(self, connection: Connection) -> None:
        """Settle the session, the will and the waiting publishers of a connection that has ended."""
        self.router.memory_paused.pop(connection, None)
        session = connection.session
        if session is None:
            return
        connection.session = None
        session.connection = None
        session.pending_bytes = sum(item.message.size for item in session.deliveries())
        self.router.release_acknowledgements(session)
        for item in session.deliveries():
            self.router.unhold(item.message)
            self.router.offline_bytes += item.message.size
        will = session.will
        if will is not None:
            delay = min(_seconds(will.properties, Property.WILL_DELAY), session.expiry)
            if delay > 0:
                session.will_due = self.router.now + delay
            else:
                self._send_will(session)
        if not session.durable:
            self._remove_session(session)
            return
        session.expires_at = self.router.now + session.expiry
        session.stored = True
        self._store.save_session(session, self.router.now)
        self._trim_offline(session)
        self._arm(session)

    def forget_connection(self, connection: Connection) -> None:
        """Remove a connection whose transport has closed."""
        self.router.connections.pop(connection, None)

    def _trim_offline(self, session: ClientSession) -> None:
        """Drop QoS 0 messages, and all that exceeds the limits, from the queue of an offline session."""
        keep = [item for item in session.queue if item.qos]
        for item in session.queue:
            if not item.qos:
                self.router.incidents["dropped_qos0"] += 1
                self.router.finish_delivery(session, item)
        session.queue.clear()
        session.queue.extend(keep)
        while session.queue and (
            len(session.queue) > self._limits.max_queued_messages
            or session.pending_bytes > self._limits.max_queued_bytes
            or self.router.offline_bytes > self._limits.max_offline_bytes
        ):
            self.router.incidents["dropped_offline"] += 1
            self.router.finish_delivery(session, session.queue.pop())

    def _remove_session(self, session: ClientSession) -> None:
        if self._sessions.get(session.client_id) is not session:
            return
        del self._sessions[session.client_id]
        if session.will is not None and session.will_due is not None:
            self._send_will(session)
        for text in session.subscriptions:
            self.router.drop_filter(session, text)
        for item in session.deliveries():
            self.router.finish_delivery(session, item)
        session.queue.clear()
        session.in_flight.clear()
        if session.stored:
            self._store.delete_session(session.client_id)

    def _send_will(self, session: ClientSession) -> None:
        will, session.will, session.will_due = session.will, None, None
        if will is None:
            return
        if not self.router.is_allowed(Access.WRITE, will.topic, session):
            self.router.incidents["denied_publish"] += 1
            return
        self.router.publish(_will_message(will, self.router.now), session, checked=True)

    # ------------------------------------------------------------------------------------------ time

    def _disconnect_silent(self) -> None:
        """Disconnect silent clients.

        A periodic scan instead of a timer for each connection: timers would keep closed connections in memory until
        they fire, and reconnecting clients would pile them up.
        """
        for connection in cast("list[Connection]", list(self.router.connections)):
            if connection.closing:
                continue
            silent = self.router.now - connection.last_received
            if connection.session is None:
                if self.router.now >= connection.opened_at + self._limits.connect_timeout:
                    connection.close(ReasonCode.KEEP_ALIVE_TIMEOUT)
            elif self.router.memory_paused and self.router.is_stalled(connection.session):
                self.router.incidents["stalled_disconnected"] += 1
                connection.close(ReasonCode.QUOTA_EXCEEDED)
            elif not connection.wants_read:
                # This connection is not being read, so its silence proves nothing.
                connection.last_received = self.router.now
            elif connection.keepalive and silent >= connection.keepalive * 1.5:
                self.router.incidents["keepalive_timeouts"] += 1
                connection.close(ReasonCode.KEEP_ALIVE_TIMEOUT)
        self._checking_silence = bool(self.router.connections)
        if self._checking_silence:
            self._timers.call_at(self.router.now + _SILENCE_CHECK_SECONDS, self._disconnect_silent)

    def _arm(self, session: ClientSession) -> None:
        """Schedule the will and the expiry of an offline session, at most a minute ahead to keep timers short-lived."""
        due = min(filter(None, (session.will_due, session.expires_at)), default=None)
        if due is None:
            return
        when = min(due, self.router.now + _SWEEP_SECONDS)
        # A timer from an earlier absence may still be pending; it is enough if it fires in time.
        if session.timer_at is None or when < session.timer_at:
            session.timer_at = when
            self._timers.call_at(when, lambda: self._check_session(session))

    def _check_session(self, session: ClientSession) -> None:
        if session.timer_at is None or self.router.now < session.timer_at:
            return  # an earlier timer has replaced this one
        session.timer_at = None
        if session.connection is not None or self._sessions.get(session.client_id) is not session:
            return
        if session.will_due is not None and self.router.now >= session.will_due:
            self._send_will(session)
        if session.expires_at is not None and self.router.now >= session.expires_at:
            self._remove_session(session)
        else:
            self._arm(session)

    def _sweep(self) -> None:
        self.router.retained.expire(self.router.now)
        incidents = self.router.incidents
        if incidents.total() != self._reported:
            self._reported = incidents.total()
            _LOG.warning(
                "the broker has rejected or dropped traffic: %s", ", ".join(f"{k} {n}" for k, n in incidents.items())
            )
        self._timers.call_at(self.router.now + _SWEEP_SECONDS, self._sweep)

    # ------------------------------------------------------------------------------------------ durable state

    def _restore(self) -> None:
        for session in self._store.load_sessions(self.router.now):
            self._sessions[session.client_id] = session
            for text, grant in session.subscriptions.items():
                self.router.add_filter(session, text, grant)
            for item in session.queue:
                item.message.speaker = speaker_on(item.message.topic)
            self.router.offline_bytes += session.pending_bytes
            self._arm(session)
        for message in self._store.load_retained(self.router.now):
            self.router.retained.restore(message)


def _seconds(properties: Properties, name: Property) -> int:
    value = properties.get(name, 0)
    assert isinstance(value, int)
    return value


def _will_message(will: WillMessage, now: float) -> ApplicationMessage:
    properties: Properties = {key: will.properties[key] for key in FORWARDED if key in will.properties}
    expiry = will.properties.get(Property.MESSAGE_EXPIRY)
    expires_at = now + expiry if isinstance(expiry, int) else None
    return ApplicationMessage(
        will.topic, will.payload, will.qos, will.retain, write_property_list(properties), expires_at
    )
