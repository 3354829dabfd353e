"""Sockets and TLS of the embedded broker: admission, disconnection, and real clients."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import socket
import ssl
import threading
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import paho.mqtt.client as paho
import pytest
from fleetfed_testing.waiting import PATIENCE, eventually
from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.embedded.server import EmbeddedBroker
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.tls import TlsFiles
from tests.broker.certificates import Authority
from tests.broker.rawclient import RawClient


@pytest.fixture
async def broker(authority: Authority) -> AsyncIterator[EmbeddedBroker]:
    broker = EmbeddedBroker(BrokerConfig(tls=authority.server_files()))
    await broker.start()
    yield broker
    await broker.stop()


@pytest.mark.long_cases
@pytest.mark.parametrize("version", [MQTTProtocolVersion.MQTTv311, MQTTProtocolVersion.MQTTv5])
async def test_paho(broker: EmbeddedBroker, authority: Authority, version: MQTTProtocolVersion) -> None:
    client = paho.Client(CallbackAPIVersion.VERSION2, client_id="d-1", protocol=version)
    client.tls_set_context(authority.client_context("d-1"))
    subscribed, arrived = threading.Event(), threading.Event()
    found: list[tuple[str, int, int]] = []
    client.on_connect = lambda c, *_: c.subscribe("a/#", qos=2)
    client.on_subscribe = lambda *_: subscribed.set()

    def on_message(_client: paho.Client, _data: object, message: paho.MQTTMessage) -> None:
        found.append((message.topic, len(message.payload), message.qos))
        if len(found) == 2:
            arrived.set()

    client.on_message = on_message
    client.connect_async("localhost", broker.port)
    client.loop_start()
    assert await asyncio.to_thread(subscribed.wait, 10)
    for qos in (0, 1):
        client.publish(f"a/{qos}", bytes(100_000), qos=qos)
    assert await asyncio.to_thread(arrived.wait, 10)
    assert found == [(f"a/{qos}", 100_000, qos) for qos in (0, 1)]
    client.disconnect()
    await asyncio.to_thread(client.loop_stop)


@pytest.mark.long
async def test_connections_leave_nothing_behind(broker: EmbeddedBroker, authority: Authority) -> None:
    context = authority.client_context("d-1")
    for _ in range(20):
        client = await RawClient.connect(broker.port, "d-1", tls=context)
        client.abort()
    await eventually(lambda: not broker._clients)
    assert not broker._router._sessions


async def test_what_cannot_start_says_why(authority: Authority, tmp_path: Path) -> None:
    files = authority.server_files()
    first = EmbeddedBroker(BrokerConfig())
    await first.start()
    wrong: list[tuple[BrokerConfig, str]] = [
        (BrokerConfig(host="0.0.0.0", tls=files), "only on loopback. Use Mosquitto"),
        (BrokerConfig(port=first.port), "cannot listen"),
        (BrokerConfig(acl_file=tmp_path / "none"), "ACL file"),
        (BrokerConfig(tls=replace(files, key=tmp_path / "none")), "TLS certificate"),
        (BrokerConfig(tls=TlsFiles(tmp_path / "none", files.cert, files.key)), "CA certificate"),
        (BrokerConfig(tls=replace(files, crl=tmp_path / "none")), "revocation list"),
    ]
    for config, message in wrong:
        with pytest.raises(ConfigError, match=message):
            await EmbeddedBroker(config).start()
    await first.stop()


@pytest.mark.long_cases
@pytest.mark.parametrize("turns", range(6))
async def test_a_socket_that_arrives_while_the_broker_stops_is_closed(broker: EmbeddedBroker, turns: int) -> None:
    with socket.create_connection(("127.0.0.1", broker.port), timeout=PATIENCE) as client:
        for _ in range(turns):
            await asyncio.sleep(0)
        await broker.stop()
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.to_thread(client.recv, 1) == b""
    gc.collect()


async def test_broker_has_closed_a_connection_whenever_it_stops_in_the_handshake(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, accepted = asyncio.get_running_loop(), []
    connect = loop.connect_accepted_socket
    monkeypatch.setattr(
        loop, "connect_accepted_socket", lambda *args, **kwargs: accepted.append(args[1]) or connect(*args, **kwargs)
    )
    config, context = BrokerConfig(tls=authority.server_files()), authority.client_context("d-1")
    for turns in range(12):
        broker = EmbeddedBroker(config)
        await broker.start()
        plain = socket.create_connection(("127.0.0.1", broker.port))
        with context.wrap_socket(plain, server_hostname="localhost", do_handshake_on_connect=False) as client:
            client.setblocking(False)
            for _ in range(turns):
                with contextlib.suppress(ssl.SSLWantReadError):
                    client.do_handshake()
                await asyncio.sleep(0)
            await broker.stop()
            assert {connection.fileno() for connection in accepted} <= {-1}, turns
    assert accepted
