"""Read one client's packets and answer them."""

from __future__ import annotations

import asyncio
import logging
import secrets
from dataclasses import replace
from typing import Final

from paho.mqtt.packettypes import PacketTypes

from fleetfed.broker.embedded.packets import (
    Connect,
    Fields,
    Message,
    PacketError,
    encode,
    encode_properties,
    forwarded_properties,
    parse_connect,
)
from fleetfed.broker.embedded.router import Router
from fleetfed.broker.embedded.session import Session
from fleetfed.shared.mqtt.reasons import ReasonCode

_log = logging.getLogger(__name__)

_CONNECT_TIMEOUT_SECONDS: Final = 10.0
_NO_RETAINED_OPTION: Final = 0x20
"""The subscription option that declines retained messages (MQTT 5 §3.8.3.1)."""


class Connection:
    """One client's connection, after the TLS handshake."""

    def __init__(self, router: Router, reader: asyncio.StreamReader, transport: asyncio.WriteTransport) -> None:
        self._router = router
        self._reader = reader
        self._transport = transport
        self._timeout_seconds: float | None = _CONNECT_TIMEOUT_SECONDS

    async def serve(self) -> None:
        """Handle packets until the connection ends.

        Raises:
            PacketError, OSError: The client did not begin with a valid CONNECT packet.
        """
        client = await self._read_connect()
        self._timeout_seconds = 1.5 * client.keepalive or None
        session = self._router.connect(client, self._transport)
        reason = None
        try:
            while True:
                kind, flags, body = await self._read_packet()
                if session.transport is not self._transport:
                    # The client has sent DISCONNECT, or another connection has taken over its session.
                    break
                self._handle(session, kind, flags, Fields(body, client.version5))
        except PacketError as error:
            _log.warning("disconnected %s: %s", client.client_id, error)
            reason = error.reason
        except OSError as error:
            _log.debug("the connection of %s ended: %r", client.client_id, error)
        if session.transport is self._transport:
            self._router.disconnect(session, reason=reason)

    async def _read_connect(self) -> Connect:
        certificate = self._transport.get_extra_info("peercert")
        kind, _, body = await self._read_packet()
        if kind != PacketTypes.CONNECT:
            raise PacketError(f"expected CONNECT, found packet type {kind}")
        client = parse_connect(body)
        if certificate is None:
            return replace(client, client_id=client.client_id or secrets.token_hex())
        name = dict(pair for part in certificate["subject"] for pair in part).get("commonName")
        if not name:
            raise PacketError("its certificate has no common name; issue a new one")
        # Use the certificate's name as the client id. Otherwise a client could take over another client's session.
        return replace(client, client_id=name, username=name)

    async def _read_packet(self) -> tuple[int, int, bytes]:
        """Return the type, the flags and the body of the next packet."""
        header = await self._read(2)
        while header[-1] & 0x80 and len(header) < 5:
            header += await self._read(1)
        size = Fields(header[1:]).varint()
        limit = self._router.limits.max_packet
        if len(header) + size > limit:
            raise PacketError(f"a packet exceeds limits.max_packet ({limit} bytes)", ReasonCode.PACKET_TOO_LARGE)
        return header[0] >> 4, header[0] & 0x0F, await self._read(size)

    async def _read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            # Every byte restarts the timeout, because on a slow link one packet can outlast the keep-alive.
            async with asyncio.timeout(self._timeout_seconds):
                part = await self._reader.read(size - len(data))
            if not part:
                raise ConnectionError("the connection was closed")
            data += part
        return data

    def _handle(self, session: Session, kind: int, flags: int, fields: Fields) -> None:
        match kind:
            case PacketTypes.PUBLISH:
                self._publish(session, fields, qos=flags >> 1 & 3, retain=bool(flags & 1))
            case PacketTypes.PUBACK:
                session.acknowledge(fields.take(2))
            case PacketTypes.SUBSCRIBE:
                self._subscribe(session, fields)
            case PacketTypes.UNSUBSCRIBE:
                self._unsubscribe(session, fields)
            case PacketTypes.PINGREQ:
                session.send(encode(PacketTypes.PINGRESP))
            case PacketTypes.DISCONNECT:
                self._router.disconnect(session, send_will=fields.rest[:1] == bytes([ReasonCode.DISCONNECT_WITH_WILL]))
            case _:
                raise PacketError(f"packet type {kind} is not supported", ReasonCode.PROTOCOL_ERROR)

    def _publish(self, session: Session, fields: Fields, *, qos: int, retain: bool) -> None:
        if qos > 1:
            raise PacketError(f"QoS {qos} is not supported", ReasonCode.QOS_NOT_SUPPORTED)
        topic = fields.topic()
        packet_id = fields.take(2 if qos else 0)
        properties = forwarded_properties(fields.properties())
        allowed = self._router.publish(session.client, Message(topic, fields.rest, qos, retain, properties))
        if qos:
            # MQTT 3.1.1 cannot report a rejection.
            reason = bytes([ReasonCode.NOT_AUTHORIZED]) if fields.version5 and not allowed else b""
            session.send(encode(PacketTypes.PUBACK, packet_id + reason))

    def _subscribe(self, session: Session, fields: Fields) -> None:
        reply = fields.take(2) + encode_properties(fields.version5)
        fields.properties()
        retained_filters = []
        while fields.rest:
            topic_filter, (options,) = fields.string(), fields.take(1)
            qos = session.subscriptions[topic_filter] = min(options & 3, 1)
            reply += bytes([qos])
            if not options & _NO_RETAINED_OPTION:
                retained_filters.append((topic_filter, qos))
        session.send(encode(PacketTypes.SUBACK, reply))
        for topic_filter, qos in retained_filters:
            self._router.send_retained(session, topic_filter, qos)

    def _unsubscribe(self, session: Session, fields: Fields) -> None:
        reply = fields.take(2) + encode_properties(fields.version5)
        fields.properties()
        while fields.rest:
            existed = session.subscriptions.pop(fields.string(), None) is not None
            if fields.version5:
                reply += bytes([ReasonCode.SUCCESS if existed else ReasonCode.NO_SUBSCRIPTION_EXISTED])
        session.send(encode(PacketTypes.UNSUBACK, reply))
