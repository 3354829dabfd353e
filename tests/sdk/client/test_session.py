"""An operator's session and its connection, on real brokers and through real proxies."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import shutil
import signal
import socket
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.brokers import FleetPki, RunningBroker, free_port
from fleetfed_testing.networks import TOKEN, Company, alpn_front, company_broker, proxy, websocket_front
from fleetfed_testing.proxies import RawBroker
from fleetfed_testing.slow_link import SlowLink
from fleetfed_testing.waiting import PATIENCE, eventually
from paho.mqtt import publish
from paho.mqtt.client import Client, MQTTv5
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import make_trust
from fleetfed.sdk.client.session import OperatorSession
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.errors import SessionLostError
from fleetfed.shared.mqtt.slots import CONNECTION_SLOTS_PER_OPERATOR


class Process:
    """A session that is subscribed to ``up``, and what it has seen."""

    def __init__(self, config: ConnectionConfig) -> None:
        self.payloads: list[bytes] = []
        self.connects: list[None] = []
        self.session = OperatorSession(
            config, subscriptions=["up"], on_message=self._on_message, on_connect=lambda: self.connects.append(None)
        )

    async def _on_message(self, topic: str, payload: bytes, retained: bool) -> None:
        del retained
        assert topic == "up"
        self.payloads.append(payload)

    async def echo(self) -> None:
        await eventually(lambda: self.session.connected)
        await self.session.publish("up", payload := os.urandom(60_000))
        await eventually(lambda: payload in self.payloads)


@contextlib.asynccontextmanager
async def process(config: ConnectionConfig) -> AsyncIterator[Process]:
    one = Process(config)
    running = asyncio.create_task(one.session.run())
    try:
        yield one
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running


def alice(broker: RunningBroker, **changes: Any) -> ConnectionConfig:
    return broker.config("alice", MemberRole.OPERATOR, **changes)


@pytest.fixture
def company(tmp_path: Path, fleet_pki: FleetPki) -> Iterator[Company]:
    with company_broker(tmp_path, fleet_pki) as running:
        yield running


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("scheme", ["", "http", "socks5"])
@pytest.mark.parametrize("front", ["", "websocket", "alpn"])
@pytest.mark.long
async def test_shared_password_connects_on_every_transport_and_is_not_logged(
    company: Company, scheme: str, front: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "fleetfed")
    settings: dict[str, Any] = {"port": company.port}
    files, inner, sockets = company.broker.pki.server(), company.broker.port, list[Any]()
    async with contextlib.AsyncExitStack() as stack:
        if front == "websocket":
            port = await stack.enter_async_context(websocket_front(files, inner, clients=sockets))
            settings = {"port": port, "websocket": "/mqtt"}
        if front == "alpn":
            settings = {"port": await stack.enter_async_context(alpn_front(files, inner, "mqtt")), "alpn": "mqtt"}
        if scheme:
            port, program = await stack.enter_async_context(proxy(scheme, company.directory))
            settings |= company.through(scheme, port)
        one, two = [await stack.enter_async_context(process(company.config(**settings))) for _ in range(2)]
        await two.echo()
        for each in sockets:
            await asyncio.wait_for(await each.ping(), PATIENCE)
        await one.echo()
        assert len(one.connects) == len(two.connects) == 1
        if scheme:
            program.kill()
            await eventually(lambda: not one.session.connected)
            await eventually(lambda: f"the proxy 127.0.0.1:{port} cannot be reached" in caplog.text)
    assert "secret" not in caplog.text


@pytest.mark.long
@pytest.mark.needs("mosquitto")
async def test_wrong_password_is_diagnosed_and_password_file_is_reread(
    company: Company, caplog: pytest.LogCaptureFixture
) -> None:
    (company.directory / "token").write_text("old-secret")
    async with process(company.config()) as one:
        await eventually(lambda: "cannot connect" in caplog.text)
        assert "check [broker] username and password_file" in await one.session.diagnose()
        (company.directory / "token").write_text(TOKEN)
        await one.echo()


@pytest.mark.long
@pytest.mark.needs("mosquitto")
async def test_session_connects_with_system_ca_fallback_node_and_prefixes(
    company: Company, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(company.broker.pki.bundle()))
    account = {"username": "team", "password": TOKEN}
    await asyncio.to_thread(publish.single, "lab/up", b"kept", 1, True, port=company.broker.port, auth=account)  # type: ignore[arg-type]
    # One of the two orders begins at the node that is down.
    for first, second in ((free_port(), company.port), (company.port, free_port())):
        nodes = {"port": first, "others": (f"localhost:{second}",)}
        config = company.config(ca=None, system_ca=True, topic_prefix="lab", client_id_prefix="lab-", **nodes)
        async with process(config) as one:
            await one.echo()
        assert one.payloads[0] == b"kept"
    assert " as lab-d-1@" in company.broker.log()


@pytest.mark.slow
async def test_all_slots_connect_and_one_more_process_waits(
    any_broker: RunningBroker, caplog: pytest.LogCaptureFixture
) -> None:
    async with contextlib.AsyncExitStack() as stack, contextlib.AsyncExitStack() as first:
        many = [
            await each.enter_async_context(process(alice(any_broker)))
            for each in (first, *[stack] * (CONNECTION_SLOTS_PER_OPERATOR - 1))
        ]
        await eventually(lambda: all(each.connects for each in many))
        late = await stack.enter_async_context(process(alice(any_broker)))
        await eventually(lambda: "using all 16 connections" in caplog.text)
        assert "using all 16 connections for alice" in await late.session.diagnose()
        await first.aclose()
        await late.echo()
        await eventually(lambda: all(each.payloads for each in many[1:]))
        assert {len(each.connects) for each in many} == {1}


@pytest.mark.slow
async def test_two_machines_with_one_identity_settle_on_different_slots(
    any_broker: RunningBroker, tmp_path: Path
) -> None:
    here = alice(any_broker)
    assert here.tls is not None
    copy = shutil.copytree(here.tls.cert.parent, tmp_path / "copy")
    async with process(here) as one:
        await one.echo()
        # Of these, one takes the slot of the first process.
        there = replace(here, tls=replace(here.tls, cert=copy / "cert.pem"))
        async with contextlib.AsyncExitStack() as stack:
            for _ in range(CONNECTION_SLOTS_PER_OPERATOR):
                await stack.enter_async_context(process(there))
            await eventually(lambda: len(one.connects) > 1)
        async with process(there) as two:
            await eventually(lambda: one.session.connected and two.session.connected)


@pytest.mark.long_cases
async def test_a_retained_message_with_a_property_that_paho_cannot_read_arrives(
    any_plain_broker: RunningBroker,
) -> None:
    class WithMark(Properties):
        def pack(self) -> bytes:
            return bytes(super().pack()).replace(b"???", "\ufeff".encode())

    odd = WithMark(PacketTypes.PUBLISH)
    odd.UserProperty = ("k", "???")
    sender = Client(CallbackAPIVersion.VERSION2, protocol=MQTTv5)
    sender.connect("127.0.0.1", any_plain_broker.port)
    sent = sender.publish("up", b"odd", qos=1, retain=True, properties=odd)
    await eventually(lambda: sender.loop(0.01) or sent.is_published())
    sender.disconnect()
    async with process(alice(any_plain_broker)) as one:
        await one.echo()
    assert (one.payloads[0], len(one.connects)) == (b"odd", 1)


@pytest.mark.slow
async def test_a_long_message_arrives_although_it_takes_longer_than_the_keepalive(
    any_plain_broker: RunningBroker,
) -> None:
    link = SlowLink(rate=15_000)
    async with contextlib.AsyncExitStack() as stack:
        port = await link.open(any_plain_broker.port)
        stack.push_async_callback(link.close)
        async with process(alice(any_plain_broker, port=port, keepalive=1)) as one:
            while not one.payloads:
                await eventually(lambda: one.session.connected)
                with contextlib.suppress(SessionLostError):
                    await one.session.publish("up", bytes(60_000))
                    await eventually(lambda: one.payloads)
                assert len(one.connects) <= 2


@pytest.mark.slow
async def test_a_download_that_takes_longer_than_the_keepalive_keeps_its_connection(
    any_plain_broker: RunningBroker,
) -> None:
    await asyncio.to_thread(publish.single, "up", bytes(120_000), 1, True, port=any_plain_broker.port)
    link = SlowLink(rate=12_000)
    async with contextlib.AsyncExitStack() as stack:
        port = await link.open(any_plain_broker.port)
        stack.push_async_callback(link.close)
        async with process(alice(any_plain_broker, port=port, keepalive=3)) as one:
            await eventually(lambda: one.payloads or link.connections > 1)
            assert link.connections == 1


def open_sockets() -> set[str]:
    links = set()
    for each in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            links.add(str(each.readlink()))
    return {link for link in links if link.startswith("socket:")}


@pytest.mark.long_cases
@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("failure", ["TLS", "WebSocket", "password", "no CONNACK"])
async def test_failed_attempts_leave_no_socket_and_no_thread(
    company: Company, failure: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "fleetfed")
    with RawBroker([], silent=True) as silent:
        config = {
            "TLS": company.config(ca=FleetPki(tmp_path / "other").bundle()),
            "WebSocket": company.config(websocket="/mqtt"),
            "password": company.config(username="nobody"),
            "no CONNACK": ConnectionConfig(host="127.0.0.1", port=silent.port, client_id="a", connect_timeout=0.01),
        }[failure]
        gc.disable()
        try:
            before = open_sockets()
            async with process(config):
                await eventually(lambda: caplog.text.count("cannot connect") >= 1)
            await eventually(lambda: not any(each.name == "operator-mqtt" for each in threading.enumerate()))
            await eventually(lambda: silent.idle)
            assert open_sockets() <= before
        finally:
            gc.enable()


async def test_connect_canceled_before_connack_closes_its_socket() -> None:
    gc.disable()
    try:
        with RawBroker([], silent=True) as silent:
            async with process(ConnectionConfig(host="127.0.0.1", port=silent.port, client_id="a")):
                await eventually(lambda: not silent.idle)
            await eventually(lambda: silent.idle)
    finally:
        gc.enable()


@pytest.mark.slow
@pytest.mark.parametrize("end", ["interrupt", "timeout"])
async def test_command_exits_cleanly_during_a_stalled_handshake(tmp_path: Path, end: str) -> None:
    keyring = Keyring.create(tmp_path / "keys", "demo", now=unix_ms())
    keyring.issue([NewMember(id="alice", role=MemberRole.OPERATOR)], now=unix_ms())
    make_trust(keyring, now=unix_ms())
    with socket.create_server(("127.0.0.1", 0)) as silent:
        broker = f'{{ host = "127.0.0.1", port = {silent.getsockname()[1]} }}'
        (tmp_path / "operator.toml").write_text(f'identity = "keys/identities/alice"\nbroker = {broker}\n')
        arguments = ("round", "status", "--timeout", "3600" if end == "interrupt" else "0.5")
        command = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "fleetfed.cli", *arguments, cwd=tmp_path, stderr=asyncio.subprocess.PIPE
        )
        with (await asyncio.to_thread(silent.accept))[0] as accepted:
            await asyncio.to_thread(accepted.recv, 1)
            if end == "interrupt":
                command.send_signal(signal.SIGINT)
            # The handshake would time out after 15 s.
            _, errors = await asyncio.wait_for(command.communicate(), 12)
    assert b"Traceback" not in errors
    assert command.returncode == 4 or end == "interrupt"


@pytest.mark.long
async def test_failed_subscription_is_repeated_on_a_new_connection() -> None:
    with RawBroker([]) as broker:
        broker.failures["up"] = 2
        async with process(ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="alice")) as one:
            await eventually(lambda: one.connects)
        assert broker.requested == [["up"]] * 3
        assert broker.accepted == 3


async def test_diagnosis_while_subscriptions_are_pending_names_them() -> None:
    with RawBroker([]) as broker:
        broker.may_grant.clear()
        async with process(ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="alice")) as one:
            await eventually(lambda: broker.requested)
            assert "has not granted the subscriptions" in await one.session.diagnose()
            broker.may_grant.set()
