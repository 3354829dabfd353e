"""Route messages between sessions, and enforce the access list."""

from __future__ import annotations

from asyncio import WriteTransport
from dataclasses import replace

from paho.mqtt.packettypes import PacketTypes

from fleetfed.broker.acl import Access, Acl
from fleetfed.broker.config import BrokerLimits
from fleetfed.broker.embedded.packets import Connect, Message, encode, encode_connack, encode_properties
from fleetfed.broker.embedded.session import Session
from fleetfed.broker.topic_filter import topic_matches
from fleetfed.shared.mqtt.reasons import ReasonCode


class Router:
    """The sessions and retained messages of a broker.

    Attributes:
        acl: The access list. None allows everything.
    """

    def __init__(self, limits: BrokerLimits) -> None:
        self.limits = limits
        self.acl: Acl | None = None
        self._sessions: dict[str, Session] = {}
        self._retained: dict[str, Message] = {}

    def connect(self, client: Connect, transport: WriteTransport) -> Session:
        """Accept a client, and return its new or resumed session. An earlier connection with the same id is closed."""
        if earlier := self._sessions.get(client.client_id):
            self.disconnect(earlier, reason=ReasonCode.SESSION_TAKEN_OVER)
        resumed = not client.clean_start and client.client_id in self._sessions
        if not resumed:
            self._sessions[client.client_id] = Session(client, self.limits)
        connack = encode_connack(session_present=resumed, max_packet=self.limits.max_packet, version5=client.version5)
        transport.write(connack)
        session = self._sessions[client.client_id]
        session.attach(client, transport)
        return session

    def disconnect(self, session: Session, *, reason: ReasonCode | None = None, send_will: bool = True) -> None:
        """Close a session's connection, if it has one. An MQTT 5 client is told the ``reason``."""
        if session.transport is None:
            return
        client = session.client
        if reason is not None and client.version5:
            session.send(encode(PacketTypes.DISCONNECT, bytes([reason]) + encode_properties(client.version5)))
        session.transport.abort()
        session.transport = None
        if not client.persistent:
            del self._sessions[client.client_id]
        if send_will and client.will is not None:
            self.publish(client, client.will)

    def send_retained(self, session: Session, topic_filter: str, qos: int) -> None:
        """Deliver the retained messages that match a new subscription."""
        for message in self._retained.values():
            if topic_matches(topic_filter, message.topic):
                self._deliver(session, message, qos)

    def publish(self, sender: Connect, message: Message) -> bool:
        """Deliver a message once to each subscriber. Return False if the access list forbids publishing it."""
        if not self._allows(sender, Access.WRITE, message.topic):
            return False
        if message.retain:
            self._retained.pop(message.topic, None)
            if message.payload:
                self._retained[message.topic] = message
        live = replace(message, retain=False)
        for session in self._sessions.values():
            if granted := [
                qos for pattern, qos in session.subscriptions.items() if topic_matches(pattern, message.topic)
            ]:
                self._deliver(session, live, max(granted))
        return True

    def _deliver(self, session: Session, message: Message, qos: int) -> None:
        if self._allows(session.client, Access.READ, message.topic):
            session.deliver(replace(message, qos=min(qos, message.qos)))

    def _allows(self, client: Connect, access: Access, topic: str) -> bool:
        return self.acl is None or self.acl.allows(access, topic, username=client.username, client_id=client.client_id)
