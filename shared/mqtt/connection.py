"""One connection to a broker: MQTT 5 or 3.1.1 over one of asyncio's transports.

A `BrokerConnection` lives from one connect to the loss of that connection and is never used again, so nothing can be
sent on a later connection behind the caller's back. It confirms a message only when it is told to, keeps to the
broker's limits, and raises the broker's reason codes.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import itertools
import socket
from collections.abc import Callable, Sequence
from typing import Final, cast

from fleetfed.shared.errors import ConfigError, LocalProtocolError
from fleetfed.shared.mqtt.codec import decode, encode, frame
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.errors import PublishRefusedError, SessionLostError, SubscribeRefusedError
from fleetfed.shared.mqtt.meter import ByteCount, ByteMeter, kernel_count
from fleetfed.shared.mqtt.packets import (
    V3,
    V5,
    ConnAck,
    Connect,
    Disconnect,
    Packet,
    PacketType,
    PingReq,
    PingResp,
    PubAck,
    Publish,
    SubAck,
    Subscribe,
    Subscription,
    UnsubAck,
    Unsubscribe,
    WillMessage,
)
from fleetfed.shared.mqtt.properties import PacketError, Property, ReasonCode, read_short
from fleetfed.shared.mqtt.tls import client_context
from fleetfed.shared.wire.limits import transfer_seconds

_FILTERS_PER_PACKET: Final = 8
"""The strictest managed broker takes no more in one SUBSCRIBE."""
_PUBLISH_OVERHEAD: Final = 16
"""Bytes around topic and payload in a PUBLISH without properties, rounded up."""
_BUFFER: Final = 256 * 1024
"""Bytes that a connection can receive at once; its buffer grows for a larger packet."""
_ROOM: Final = 32 * 1024
"""Bytes to ask for at least."""
_HANDSHAKE: Final = 3
"""Times ``connect_timeout`` for the TLS handshake, which carries 5 kB in two round trips."""
_GOODBYE: Final = 1.0
"""Seconds for the last packets to leave before the socket is just closed."""

_CONNACK_CODES: Final = {
    1: ReasonCode.UNSUPPORTED_PROTOCOL_VERSION,
    2: ReasonCode.CLIENT_ID_NOT_VALID,
    3: ReasonCode.SERVER_UNAVAILABLE,
    4: ReasonCode.BAD_USER_NAME_OR_PASSWORD,
    5: ReasonCode.NOT_AUTHORIZED,
}
"""The return codes of MQTT 3.1.1 (section 3.2.2.3) as reason codes of MQTT 5."""


class ConnectError(Exception):
    """A connection could not be made.

    Attributes:
        code: the broker's reason code (MQTT 5 numbering); None if it never answered.
        reached: whether TCP and TLS worked, so that the broker closed instead of answering.
    """

    def __init__(self, text: str, *, code: int | None = None, reached: bool = False) -> None:
        self.code = code
        self.reached = reached
        super().__init__(text)


class BrokerConnection(asyncio.BufferedProtocol):
    """One connection: `open` it, publish and subscribe until `lost` is done, then `close` it.

    Args:
        config: the broker's address, the client's id and its credentials.
        version5: whether to speak MQTT 5, or else 3.1.1.
        will: message that the broker publishes if the connection is lost.
        meter: counts the connection's bytes.
        on_message: called with every message; pass its ``packet_id`` to `confirm` once it is handled.
        on_malformed: called for a message that cannot be read, such as one whose topic is not text.

    Attributes:
        lost: done when the connection is gone; its result is the reason.
        lost_code: the reason code with which the connection ended; None where there was none.
        session_present: whether the broker had kept this client's session.
    """

    def __init__(
        self,
        config: ConnectionConfig,
        *,
        version5: bool,
        will: WillMessage | None,
        meter: ByteMeter,
        on_message: Callable[[Publish], None],
        on_malformed: Callable[[], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.lost: asyncio.Future[str] = self._loop.create_future()
        self.lost_code: int | None = None
        self.session_present = False
        self._config = config
        self._version = V5 if version5 else V3
        self._will = will
        self._meter = meter
        self._on_message = on_message
        self._on_malformed = on_malformed
        self._transport: asyncio.Transport | None = None
        self._socket: socket.socket | None = None
        self._reason = ""
        self._paused = False
        self._unconfirmed = 0
        self._unsent: list[bytes] = []
        # It begins with the received bytes that are not handled yet, so many.
        self._buffer = memoryview(bytearray(_BUFFER))
        self._unread = 0
        self._sent = self._received = 0
        self._sent_at = self._received_at = self._pinged_at = 0.0
        self._received_by_ping = 0
        # Payload bytes of the largest message since the broker last had confirmed everything.
        self._largest = 0
        self._keepalive: float = config.keepalive
        self._keepalive_timer: asyncio.TimerHandle | None = None
        self._window = asyncio.Semaphore(config.max_inflight)
        self._max_packet = config.max_packet
        self._packet_ids = itertools.cycle(range(1, 1 << 16))
        self._connack: asyncio.Future[int] = self._loop.create_future()
        # Reason codes of the broker's answers that are awaited, by packet identifier.
        self._answers: dict[int, asyncio.Future[tuple[int, ...]]] = {}

    @property
    def awaiting(self) -> int:
        """Own messages that the broker has not confirmed."""
        return len(self._answers)

    # --- Connecting and closing ---

    async def open(self) -> None:
        """Connect. The TLS files are read each time, so that a renewed certificate works without a restart.

        Raises:
            ConnectError: not reachable, refused, or closed without an answer.
        """
        config, reached = self._config, False
        try:
            context = client_context(config.tls) if config.tls is not None else None
            self._transport = await self._connect_tcp()
            if context is not None:
                transport = await self._loop.start_tls(
                    self._transport,
                    self,
                    context,
                    server_hostname=config.host,
                    ssl_handshake_timeout=_HANDSHAKE * config.connect_timeout,
                    ssl_shutdown_timeout=_GOODBYE,
                )
                if transport is None:
                    raise ConnectionError("the connection ended during the TLS handshake")
                self._transport = transport
            reached = True
            self._send(self._connect_packet())
            await asyncio.wait(
                (self._connack, self.lost), timeout=config.connect_timeout, return_when=asyncio.FIRST_COMPLETED
            )
            if not self._connack.done():
                raise ConnectionError(self.lost.result() if self.lost.done() else "")
        except (OSError, ConfigError) as error:
            text = str(error) or "no answer in time"
            self._abandon(text)
            raise ConnectError(text, reached=reached) from error
        except BaseException:
            self._abandon("cancelled")
            raise
        if code := self._connack.result():
            text = f"the broker refuses the connection: {_words(code)}"
            self._abandon(text)
            raise ConnectError(text, code=code, reached=True)

    async def _connect_tcp(self) -> asyncio.Transport:
        """Connect to the first of the host's addresses that answers in time.

        Raises:
            OSError: the host is not known, or none answers.
        """
        config, failed = self._config, OSError("the host has no address")
        for *_, address in await self._loop.getaddrinfo(config.host, config.port, type=socket.SOCK_STREAM):
            try:
                async with asyncio.timeout(config.connect_timeout):
                    transport, _ = await self._loop.create_connection(lambda: self, *address[:2])
                return transport
            except OSError as error:
                failed = error
        raise failed

    def _connect_packet(self) -> Connect:
        config = self._config
        return Connect(
            version=self._version,
            client_id=config.client_id,
            # MQTT 5 sections 3.1.2.4 and 3.1.2.11.2: the session survives if it neither starts clean nor expires.
            clean_start=False,
            keepalive=config.keepalive,
            will=self._will,
            properties={
                Property.SESSION_EXPIRY: config.session_expiry,
                Property.RECEIVE_MAXIMUM: config.receive_maximum,
                Property.MAXIMUM_PACKET_SIZE: config.max_packet,
            },
        )

    async def close(self, *, goodbye: bool) -> None:
        """Close the connection.

        Args:
            goodbye: whether to disconnect in good order, so that the broker discards the will; else it publishes it.
        """
        if goodbye and not self.lost.done():
            assert self._transport is not None
            self._reason = "closed by us"
            self._send(Disconnect())
            self._flush()
            self._transport.close()
            await asyncio.wait((self.lost,), timeout=_GOODBYE)
        self._abandon("closed by us")

    def _abandon(self, reason: str) -> None:
        """Close without a word, and end everything that waits for the broker."""
        self._reason = self._reason or reason
        if self._transport is not None:
            self._transport.abort()
        # asyncio does not report the end of a connection whose TLS handshake took too long.
        self.connection_lost(None)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Count the connection from its first byte; asyncio calls this."""
        self._transport = cast("asyncio.Transport", transport)
        # A descriptor of our own: asyncio closes its own one before the last bytes can be counted.
        self._socket = transport.get_extra_info("socket").dup()
        self._meter.opened(self._traffic)

    def connection_lost(self, exc: Exception | None) -> None:
        """End everything that waits for the broker; asyncio calls this when the connection is gone."""
        if self.lost.done():
            return
        reason = self._reason or str(exc or "") or "the broker closed the connection"
        self.lost.set_result(reason)
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()
        if self._socket is not None:
            self._meter.closing(self._traffic)
            self._socket.close()
        for answer in self._answers.values():
            answer.set_exception(SessionLostError(reason))
            # Marks it as seen, since a caller that was cancelled does not look.
            answer.exception()
        self._answers.clear()

    def _traffic(self) -> ByteCount:
        assert self._socket is not None
        return kernel_count(self._socket) or ByteCount(self._sent, self._received)

    # --- Requests ---

    async def publish(self, topic: str, payload: bytes, *, qos: int, retain: bool) -> None:
        """Publish, and return when the broker has confirmed the message (QoS 0: when it is on its way).

        A client that may not publish on its will's topic is not in the broker's access list. Mosquitto grants its
        subscriptions all the same and withholds what is retained there, so the connection ends: the next one begins
        with everything, once the list names the client.

        Raises:
            SessionLostError: the connection ended first.
            PublishRefusedError: the broker refused the message, or it is larger than the broker takes.
            LocalProtocolError: the topic is not one to publish on.
        """
        check_topic(topic)
        if len(payload) + len(topic.encode()) + _PUBLISH_OVERHEAD > self._max_packet:
            raise PublishRefusedError(topic, ReasonCode.PACKET_TOO_LARGE)
        if qos:
            make = functools.partial(Publish, topic=topic, payload=payload, qos=1, retain=retain)
            codes = await self._request(make, size=len(payload))
            # A broken broker may answer with another kind of packet, which has none.
            code = max(codes, default=ReasonCode.UNSPECIFIED)
            if code >= ReasonCode.UNSPECIFIED:
                refused = PublishRefusedError(topic, code)
                if code == ReasonCode.NOT_AUTHORIZED and self._will is not None and topic == self._will.topic:
                    self.lost_code = code
                    self._abandon(str(refused))
                raise refused
        else:
            # In the order of the calls, behind those that wait for a place in the window.
            async with self._window:
                if self.lost.done():
                    raise SessionLostError(self.lost.result())
                self._send(Publish(topic=topic, payload=payload, retain=retain))

    async def subscribe(self, filters: Sequence[str]) -> None:
        """Subscribe at QoS 1; the effective quality is the publisher's where that is lower.

        Raises:
            SessionLostError: the connection ended first.
            SubscribeRefusedError: the broker did not grant one.
        """
        for start in range(0, len(filters), _FILTERS_PER_PACKET):
            part = filters[start : start + _FILTERS_PER_PACKET]
            subscriptions = tuple(Subscription(topic_filter=each, qos=1) for each in part)
            codes = await self._request(functools.partial(Subscribe, subscriptions=subscriptions))
            granted = dict(zip(part, codes, strict=False))
            for each in part:
                if (code := granted.get(each, ReasonCode.UNSPECIFIED)) >= ReasonCode.UNSPECIFIED:
                    raise SubscribeRefusedError(each, code)

    async def unsubscribe(self, filters: Sequence[str]) -> None:
        """Unsubscribe.

        Raises:
            SessionLostError: the connection ended first.
        """
        for start in range(0, len(filters), _FILTERS_PER_PACKET):
            part = tuple(filters[start : start + _FILTERS_PER_PACKET])
            await self._request(functools.partial(Unsubscribe, filters=part))

    def confirm(self, packet_id: int) -> None:
        """Tell the broker that a message was handled; no effect for QoS 0, or once the connection is gone."""
        if packet_id and not self.lost.done():
            self._unconfirmed -= 1
            self._send(PubAck(packet_id=packet_id))

    async def _request(self, make: Callable[..., Packet], *, size: int = 0) -> tuple[int, ...]:
        """Send a packet once the broker's window has a place for it, and return the reason codes of its answer.

        Args:
            make: returns the packet with this ``packet_id``.
            size: bytes of its payload.

        Raises:
            SessionLostError: the connection ended first.
        """
        window = self._window
        await window.acquire()
        if self.lost.done():
            window.release()
            raise SessionLostError(self.lost.result())
        number = next(each for each in self._packet_ids if each not in self._answers)
        answer: asyncio.Future[tuple[int, ...]] = self._loop.create_future()
        self._answers[number] = answer
        self._largest = max(self._largest, size)
        # The place is the packet's and not the caller's: it stays taken if the caller is cancelled.
        answer.add_done_callback(lambda _: window.release())
        self._send(make(packet_id=number))
        return await asyncio.shield(answer)

    def _send(self, packet: Packet) -> None:
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent.append(encode(packet, self._version))

    def _flush(self) -> None:
        """Hand over all packets of a turn of the loop at once, which saves system calls and TLS records."""
        if self._transport is not None and self._unsent:
            data = b"".join(self._unsent)
            self._unsent.clear()
            self._sent += len(data)
            self._sent_at = self._loop.time()
            self._transport.write(data)

    # --- Reading ---

    def pause_reading(self) -> None:
        """Leave what the broker sends in the kernel's buffer, so that TCP holds it back."""
        self._paused = True
        if self._transport is not None:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Read again."""
        self._paused = False
        self._received_at = self._loop.time()
        self._loop.call_soon(self._read_on)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return room for more bytes; asyncio calls this."""
        if len(self._buffer) - self._unread < _ROOM:
            # It grows with what has come, not with what a packet announces.
            larger = memoryview(bytearray(2 * len(self._buffer)))
            larger[: self._unread] = self._buffer[: self._unread]
            self._buffer = larger
        return self._buffer[self._unread :]

    def buffer_updated(self, nbytes: int) -> None:
        """Handle the packets that are complete; asyncio calls this."""
        self._received += nbytes
        self._received_at = self._loop.time()
        self._unread += nbytes
        self._handle_packets()

    def _handle_packets(self) -> None:
        data, at, end = self._buffer, 0, self._unread
        # After so many, other tasks have their turn. Mosquitto 2.0 sends more than the window that it was told, once
        # confirmations come in numbers: the handlers must keep up with it.
        room = self._config.receive_maximum - self._unconfirmed
        try:
            for _ in range(max(1, room)):
                if self._paused or self.lost.done() or (found := frame(data, at, end)) is None:
                    break
                start, size = found
                # A broker that speaks MQTT 3.1.1 cannot be told of a limit.
                if self._version == V5 and start + size - at > self._config.max_packet:
                    raise PacketError(ReasonCode.PACKET_TOO_LARGE, f"a packet of {size} bytes")
                if start + size > end:
                    break
                self._handle(data[at], data[start : start + size])
                at = start + size
            else:
                assert self._transport is not None
                self._transport.pause_reading()
                self._loop.call_soon(self._read_on)
        except PacketError as error:
            self._abandon(f"the broker does not speak MQTT: {error}")
        self._unread = end - at
        data[: self._unread] = data[at:end]

    def _read_on(self) -> None:
        if self._transport is not None and not self._paused:
            self._transport.resume_reading()
            self._handle_packets()

    def _handle(self, first: int, body: memoryview) -> None:
        """Handle one packet.

        Raises:
            PacketError: the broker may not send it.
        """
        # A broker that does not know MQTT 5 refuses it in the form of MQTT 3.1.1.
        old = first >> 4 == PacketType.CONNACK and len(body) == 2
        try:
            packet = decode(first, body, V3 if old else self._version)
        except PacketError:
            if first >> 4 != PacketType.PUBLISH:
                raise
            self._skip_malformed(first, body)
            return
        match packet:
            case Publish():
                self._unconfirmed += bool(packet.packet_id)
                # Its payload still lies in the buffer.
                self._on_message(dataclasses.replace(packet, payload=bytes(packet.payload)))
            case PubAck():
                self._answer(packet.packet_id, (packet.code,))
            case SubAck() | UnsubAck():
                self._answer(packet.packet_id, packet.codes)
            case ConnAck():
                self._handle_connack(packet)
            case Disconnect():
                self.lost_code = packet.code
                self._abandon(_words(packet.code))
            case PingResp():
                pass
            case _:
                raise PacketError(ReasonCode.PROTOCOL_ERROR, f"{type(packet).__name__} from a broker")

    def _skip_malformed(self, first: int, body: memoryview) -> None:
        """Confirm a message that cannot be read, or the broker would send it again and again."""
        self._on_malformed()
        if first & 6:
            size, at = read_short(body, 0)
            packet_id, _ = read_short(body, at + size)
            self._send(PubAck(packet_id=packet_id))

    def _handle_connack(self, packet: ConnAck) -> None:
        if not packet.code:
            properties = cast("dict[int, int]", packet.properties)
            self.session_present = packet.session_present
            # A broker may want pings more often. If it wants fewer or none, a dead connection is still to be noticed.
            most = properties.get(Property.SERVER_KEEP_ALIVE) or self._config.keepalive
            self._keepalive = min(self._config.keepalive, most)
            # MQTT 5 section 3.2.2.3.3: more unconfirmed messages than this are a protocol error.
            window = properties.get(Property.RECEIVE_MAXIMUM, self._config.max_inflight)
            self._window = asyncio.Semaphore(min(self._config.max_inflight, window))
            self._max_packet = min(self._max_packet, properties.get(Property.MAXIMUM_PACKET_SIZE, self._max_packet))
            self._keep_alive()
        if not self._connack.done():
            self._connack.set_result(_CONNACK_CODES.get(packet.code, packet.code))

    def _answer(self, packet_id: int, codes: tuple[int, ...]) -> None:
        answer = self._answers.pop(packet_id, None)
        if answer is not None:
            answer.set_result(codes)
        if not self._answers:
            self._largest = 0

    def _keep_alive(self) -> None:
        """Ping the broker after a silence, and give it up if not a byte arrives until the next one.

        The ping waits behind our own messages, whose progress buffers along the link hide. So the broker also gets the
        time that the slowest link needs for one of them.
        """
        now = self._loop.time()
        silent = now - min(self._sent_at, self._received_at)
        if silent >= self._keepalive:
            received = self._traffic().received
            if received != self._received_by_ping or self._paused:
                self._pinged_at, self._received_by_ping = now, received
            elif now - self._pinged_at >= transfer_seconds(self._largest):
                self._abandon("the broker does not answer any more")
                return
            self._send(PingReq())
            silent = 0.0
        self._keepalive_timer = self._loop.call_later(self._keepalive - silent, self._keep_alive)


def check_topic(topic: str) -> None:
    """Refuse a topic that nobody can publish on.

    Raises:
        LocalProtocolError: it is empty, contains a wildcard or NUL, or is not text of at most 65,535 bytes.
    """
    try:
        size = len(topic.encode())
    except UnicodeEncodeError:
        size = 0
    if not 0 < size < 1 << 16 or any(each in topic for each in "+#\0"):
        raise LocalProtocolError(f"{topic[:100]!r} is not a topic to publish on")


def _words(code: int) -> str:
    """Return a reason code in words."""
    try:
        return ReasonCode(code).name.replace("_", " ").capitalize()
    except ValueError:
        return f"reason code 0x{code:02x}"
