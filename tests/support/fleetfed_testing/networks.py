"""What stands between a member and its broker in a company's network: real proxies, and a TLS load balancer."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import socket
import ssl
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

from websockets.asyncio.server import ServerConnection, serve
from websockets.exceptions import ConnectionClosed
from websockets.typing import Subprotocol

from fleetfed.shared.mqtt.config import ConnectionConfig, Endpoint
from fleetfed.shared.mqtt.tls import TlsFiles
from fleetfed_testing.brokers import FleetPki, Mosquitto, free_port
from fleetfed_testing.programs import require
from fleetfed_testing.waiting import eventually

PROXY_USER, PROXY_PASSWORD = "site", "proxy-secret"
TOKEN = "broker-secret"


@dataclasses.dataclass
class Company:
    """A Mosquitto that takes one password, with TLS and no client certificates on ``port``, and a plain listener."""

    broker: Mosquitto
    port: int
    directory: Path

    def config(self, **settings: Any) -> ConnectionConfig:
        """Return the connection of a member that has no TLS files of its own."""
        usual = {"port": self.port, "ca": self.broker.pki.bundle(), "client_certificate": False, "reconnect_cap": 0.1}
        account = {"username": "team", "password_file": self.directory / "token"}
        values: dict[str, Any] = usual | account | settings
        endpoint = Endpoint(host="localhost", **values)
        return endpoint.connection(client_id="d-1", identity=self.directory / "nothing")

    def through(self, scheme: str, port: int) -> dict[str, Any]:
        return {"proxy": f"{scheme}://{PROXY_USER}@127.0.0.1:{port}", "proxy_password_file": self.directory / "proxy"}


@contextlib.contextmanager
def company_broker(tmp_path: Path, fleet_pki: FleetPki) -> Iterator[Company]:
    """Run the broker of a `Company`."""
    (tmp_path / "token").write_text(TOKEN + "\n")
    (tmp_path / "proxy").write_text(PROXY_PASSWORD + "\n")
    subprocess.run(["mosquitto_passwd", "-b", "-c", tmp_path / "users", "team", TOKEN], check=True)
    port, server = free_port(), fleet_pki.server()
    lines = ("allow_anonymous false", f"password_file {tmp_path / 'users'}", f"listener {port} 127.0.0.1")
    extra = "\n".join((*lines, f"certfile {server.cert}", f"keyfile {server.key}"))
    broker = Mosquitto(tmp_path / "broker", fleet_pki, tls=False, extra=extra)
    try:
        yield Company(broker, port, tmp_path)
    finally:
        broker.stop()


@contextlib.asynccontextmanager
async def proxy(scheme: str, directory: Path, *, only_port: int = 0) -> AsyncIterator[tuple[int, subprocess.Popen]]:
    """Run tinyproxy (``http``) or microsocks (``socks5``) with a password; yield its port and process."""
    port, program = free_port(), require("tinyproxy" if scheme == "http" else "microsocks")
    arguments = ["-i", "127.0.0.1", "-p", str(port), "-u", PROXY_USER, "-P", PROXY_PASSWORD]
    if scheme == "http":
        lines = [f"Port {port}", "Listen 127.0.0.1", "Timeout 600", f"BasicAuth {PROXY_USER} {PROXY_PASSWORD}"]
        (directory / "tinyproxy.conf").write_text(
            "\n".join(lines + [f"ConnectPort {only_port}"] * bool(only_port)) + "\n"
        )
        arguments = ["-d", "-c", str(directory / "tinyproxy.conf")]

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([program, *arguments], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:  # noqa: ASYNC220
        try:
            await eventually(listens)
            yield port, process
        finally:
            process.kill()


def _server_context(files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    return context


@contextlib.asynccontextmanager
async def websocket_front(files: TlsFiles, broker_port: int, *, clients: list | None = None) -> AsyncIterator[int]:
    """Serve WebSockets with TLS at ``/mqtt`` before a plain broker; yield the port. Debian's Mosquitto may lack them.

    The server follows RFC 6455 strictly. Its connections are appended to ``clients``.
    """

    async def relay(web: ServerConnection) -> None:
        if clients is not None:
            clients.append(web)
        reader, writer = await asyncio.open_connection("127.0.0.1", broker_port)

        async def down() -> None:
            with contextlib.suppress(ConnectionClosed, OSError):
                while data := await reader.read(65536):
                    await web.send(data)
            await web.close()

        task = asyncio.create_task(down())
        with contextlib.suppress(ConnectionClosed), contextlib.closing(writer):
            async for data in web:
                assert isinstance(data, bytes)
                writer.write(data)
        await task

    async with serve(
        relay,
        "127.0.0.1",
        0,
        ssl=_server_context(files),
        subprotocols=[Subprotocol("mqtt")],
        process_request=lambda web, request: None if request.path == "/mqtt" else web.respond(404, ""),
        close_timeout=0.1,
    ) as server:
        yield next(iter(server.sockets)).getsockname()[1]


@contextlib.asynccontextmanager
async def alpn_front(files: TlsFiles, broker_port: int, protocol: str) -> AsyncIterator[int]:
    """Serve a shared TLS port that passes only clients that name ``protocol`` to a plain broker; yield the port."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)
        writer.transport.abort()

    async def route(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if writer.get_extra_info("ssl_object").selected_alpn_protocol() != protocol:
            writer.transport.abort()
            return
        inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", broker_port)
        await asyncio.gather(copy(reader, inner_writer), copy(inner_reader, writer))

    context = _server_context(files)
    context.set_alpn_protocols([protocol])
    routes: list[asyncio.Task[None]] = []
    async with await asyncio.start_server(
        lambda *streams: routes.append(asyncio.create_task(route(*streams))), "127.0.0.1", 0, ssl=context
    ) as server:
        yield server.sockets[0].getsockname()[1]
    await asyncio.gather(*routes)


def has_ipv6_loopback() -> bool:
    """Return whether this machine can listen on ``::1``."""
    with contextlib.suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


def accepts(host: str, port: int) -> bool:
    """Return whether something listens at an address."""
    with contextlib.suppress(OSError), socket.create_connection((host, port), timeout=30):
        return True
    return False
