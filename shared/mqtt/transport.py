"""Connect a paho client's socket, and run its reads and writes on asyncio's event loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import os
import socket
import ssl
import threading
from collections.abc import Callable

import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from fleetfed.shared.mqtt import network, paho_fixes
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.library_log import LIBRARY_LOG
from fleetfed.shared.mqtt.meter import ByteCount, ByteMeter, kernel_count


class Transport:
    """The socket of one paho client, from `open` to `close`.

    Args:
        config: the broker's address, the network settings, and the credentials.
        version5: whether to use MQTT 5, or else 3.1.1.
        meter: counts the bytes, including those of a failed handshake.
        on_end: called with a reason if the connection ends without paho's ``on_disconnect``.
        clean: whether to discard the session that the broker has kept.

    Attributes:
        client: the paho client. It only queues packets, and does not acknowledge messages automatically.
        received_at: the loop's time of the last read.
        paused: whether reading is paused.
        writing: whether paho is writing at this moment.
    """

    def __init__(
        self, config: ConnectionConfig, *, version5: bool, meter: ByteMeter, on_end: Callable[[str], None], clean: bool
    ) -> None:
        self.client = paho.Client(
            CallbackAPIVersion.VERSION2,
            client_id=config.client_id_prefix + config.client_id,
            clean_session=None if version5 else clean,
            protocol=paho.MQTTv5 if version5 else paho.MQTTv311,
            transport="websockets" if config.websocket else "tcp",
            reconnect_on_failure=False,
            manual_ack=True,
        )
        self.client.enable_logger(LIBRARY_LOG)
        self.client.connect_timeout = config.connect_timeout
        # Disable paho's in-flight limit, which ignores the broker's Receive Maximum. `BrokerConnection` enforces it.
        self.client.max_inflight_messages = 0
        # With this callback even CONNECT is only queued, so an attempt that was abandoned never takes over the session.
        self.client.on_socket_register_write = lambda *_: self._write_soon()
        self.received_at = 0.0
        self.paused = self.writing = False
        self._loop = asyncio.get_running_loop()
        self._config = config
        self._version5 = version5
        self._clean = clean
        self._meter = meter
        self._on_end = on_end
        self._connected: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._tls: ssl.SSLSocket | None = None
        # A duplicate of paho's descriptor: paho closes its own before the last bytes can be counted.
        self._socket: socket.socket | None = None
        self._watched_socket: socket.socket | None = None
        self._is_write_blocked = False
        self._estimate = ByteCount()

    async def open(self) -> None:
        """Connect through proxy, TLS and WebSocket, and send CONNECT. Call `close` afterward, even if this fails.

        Raises:
            OSError, ValueError: a step failed.
            ConfigError: a TLS file or password file is missing or invalid.
        """
        # Use a daemon thread. With the loop's executor, an exiting process would wait for an unresponsive broker.
        threading.Thread(target=self._connect, name="mqtt-connect", daemon=True).start()
        await asyncio.wrap_future(self._connected)
        self._watched_socket = self._socket
        self.resume_reading()
        self._write()

    def _connect(self) -> None:
        """Run the blocking part of the connect, in a thread that has exclusive use of the client."""
        if not self._connected.set_running_or_notify_cancel():
            return
        config = self._config
        client = self.client
        try:
            if context := network.tls_context(config, on_socket=self._on_tls_socket):
                client.tls_set_context(context)
            if config.websocket:
                client.ws_set_options(config.websocket)
            if config.username:
                client.username_pw_set(config.username, network.password(config))
            if proxy := network.proxy_options(config):
                client.proxy_set(**proxy)
            if self._version5:
                limits = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
                limits.SessionExpiryInterval = config.session_expiry
                limits.ReceiveMaximum = config.receive_maximum
                limits.MaximumPacketSize = config.max_packet
                client.connect(config.host, config.port, config.keepalive, clean_start=self._clean, properties=limits)
            else:
                client.connect(config.host, config.port, config.keepalive)
            if self._socket is None and (stream := client.socket()) is not None:
                self._duplicate(stream.fileno())
        except Exception as error:  # noqa: BLE001
            self._connected.set_exception(error)
        else:
            self._connected.set_result(None)

    def _on_tls_socket(self, tls: ssl.SSLSocket) -> None:
        self._tls = tls
        self._duplicate(tls.fileno())

    def _duplicate(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=os.dup(descriptor))
        self._meter.opened(self.traffic)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def linger(self) -> None:
        """After DISCONNECT, discard what arrives until the broker closes: an early close could reset the connection."""
        if self._watched_socket is not None:
            with contextlib.suppress(OSError):
                self._watched_socket.shutdown(socket.SHUT_WR)
            self._loop.add_reader(self._watched_socket, self._discard, self._watched_socket)

    def _discard(self, stream: socket.socket) -> None:
        with contextlib.suppress(OSError):
            if stream.recv(1 << 16, socket.MSG_DONTWAIT):
                return
        self._on_end("closed by us")

    def close(self) -> None:
        """Close the socket: now, or as soon as the connecting thread has finished. Call this once."""
        if self._watched_socket is not None:
            self._loop.remove_reader(self._watched_socket)
            self._loop.remove_writer(self._watched_socket)
            self._watched_socket = None
        self._connected.add_done_callback(lambda _: self._close_sockets())

    def _close_sockets(self) -> None:
        if self._socket is not None:
            self._meter.closing(self.traffic)
        # After a failed WebSocket handshake, paho no longer knows the TLS socket.
        for stream in (self._socket, self._tls, self.client.socket()):
            if stream is not None:
                stream.close()

    def count(self, *, sent: int = 0, received: int = 0) -> None:
        """Add bytes to the estimate that `traffic` returns where the kernel has no count."""
        self._estimate += ByteCount(sent, received)

    def traffic(self) -> ByteCount:
        """Return the bytes on the TCP stream so far."""
        return (self._socket and kernel_count(self._socket)) or self._estimate

    def pause_reading(self) -> None:
        """Leave what the broker sends in the kernel's buffer."""
        self.paused = True
        if self._watched_socket is not None:
            self._loop.remove_reader(self._watched_socket)

    def resume_reading(self) -> None:
        """Resume reading."""
        self.paused = False
        self.received_at = self._loop.time()
        if self._watched_socket is not None and self.client.socket() is not None:
            self._loop.add_reader(self._watched_socket, self._read)
            self._read_decrypted()

    def _read(self) -> None:
        if self._watched_socket is None or self.paused:
            return
        try:
            paho_fixes.read(self.client)
        except Exception as error:  # noqa: BLE001
            # paho's parser may raise any exception for a malformed packet.
            self._on_end(f"the broker sent an invalid packet: {error!r}")
        self.count(received=2)
        self.received_at = self._loop.time()
        self._read_decrypted()

    def _read_decrypted(self) -> None:
        # Bytes that TLS has decrypted already do not make the socket readable.
        if self._watched_socket is not None and self._tls is not None and self._tls.pending():
            self._loop.call_soon(self._read)

    def _write_soon(self) -> None:
        if self._watched_socket is not None and not self.writing:
            self._loop.call_soon(self._write)

    def _write(self) -> None:
        if self._watched_socket is None:
            return
        self.writing = True
        try:
            self.client.loop_write()
        finally:
            self.writing = False
        if self._watched_socket is not None and self.client.want_write() != self._is_write_blocked:
            self._is_write_blocked = not self._is_write_blocked
            if self._is_write_blocked:
                self._loop.add_writer(self._watched_socket, self._write)
            else:
                self._loop.remove_writer(self._watched_socket)
