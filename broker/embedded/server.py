"""The embedded broker's listener."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl

from fleetfed.broker.acl import load_acl
from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.embedded.connection import Connection
from fleetfed.broker.embedded.packets import PacketError
from fleetfed.broker.embedded.router import Router
from fleetfed.broker.embedded.tls import server_context
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.config import is_loopback
from fleetfed.shared.system.connections import end_connections

_log = logging.getLogger(__name__)


class EmbeddedBroker:
    """A broker that runs in this process.

    Attributes:
        port: The TCP port, once the broker has started. It stays the same after a restart.

    Raises:
        ConfigError: The configuration needs Mosquitto.
    """

    def __init__(self, config: BrokerConfig) -> None:
        advice = "Use Mosquitto, which `fleetfed broker render` configures"
        if not is_loopback(config.host):
            raise ConfigError(f"`host` is {config.host}, but the embedded broker listens only on loopback. {advice}")
        self._config = config
        self._listener: socket.socket | None = None
        self._clients: dict[asyncio.Task[None], socket.socket] = {}
        self.port = config.port

    async def start(self) -> None:
        """Open the listener, with no sessions and no retained messages.

        Raises:
            ConfigError: A file is invalid, or the address cannot be bound.
        """
        self._router = Router(self._config.limits)
        self.reload()
        host = self._config.host
        try:
            listener = socket.create_server(
                (host, self.port), family=socket.AF_INET6 if ":" in host else socket.AF_INET
            )
        except OSError as error:
            raise ConfigError(f"cannot listen on {host}:{self.port}: {error.strerror}") from error
        listener.setblocking(False)
        self._listener, self.port = listener, listener.getsockname()[1]
        # Accept manually: `asyncio.start_server` can neither replace its TLS context nor report a failed handshake.
        asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    async def stop(self) -> None:
        """Close the listener and all connections. No wills are published."""
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
            self._listener = None
        # Let new tasks start first: a task that is canceled before it starts would not close its socket.
        await asyncio.sleep(0)
        clients = dict(self._clients)
        for task in clients:
            task.cancel()
        await asyncio.gather(*clients, return_exceptions=True)
        await end_connections(clients.values())

    def reload(self) -> None:
        """Reload the access list and the TLS files. The list applies at once, the TLS files to new connections.

        Raises:
            ConfigError: A file is invalid. In that case, nothing has changed.
        """
        config = self._config
        acl = load_acl(config.acl_file) if config.acl_file else None
        self._tls = server_context(config.tls) if config.tls else None
        self._router.acl = acl

    def _accept(self, listener: socket.socket) -> None:
        try:
            client, _ = listener.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return
        task = asyncio.create_task(self._serve(client))
        self._clients[task] = client
        task.add_done_callback(self._clients.pop)

    async def _serve(self, client: socket.socket) -> None:
        reader = asyncio.StreamReader()
        try:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                lambda: asyncio.StreamReaderProtocol(reader), client, ssl=self._tls
            )
            try:
                await Connection(self._router, reader, transport).serve()
            finally:
                transport.abort()
        except (PacketError, ssl.SSLError) as error:
            _log.warning("refused a connection: %s", error)
        except OSError as error:
            _log.debug("a connection ended before CONNECT: %r", error)
