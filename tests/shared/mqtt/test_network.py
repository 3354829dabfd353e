"""Each network setting of ``[broker]``, against Mosquitto and real proxies."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.brokers import RunningBroker
from fleetfed_testing.mqtt_peer import MakePeer, Peer
from fleetfed_testing.networks import TOKEN, Company, alpn_front, proxy, websocket_front
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.mqtt.session import Session

pytestmark = pytest.mark.needs("mosquitto")


@contextlib.asynccontextmanager
async def member(config: ConnectionConfig) -> AsyncIterator[Peer]:
    """Yield a member, and stop it before the servers that it uses."""
    one = Peer(config, "up")
    try:
        yield one
    finally:
        await one.stop()


async def echo(one: Peer, count: int = 1) -> None:
    await asyncio.wait_for(one.session.wait_connected(), PATIENCE)
    chunks = [os.urandom(100_000) for _ in range(count)]
    await asyncio.gather(*(one.session.publish("up", each) for each in chunks))
    await one.until(lambda: one.payloads == chunks)


@pytest.mark.parametrize("scheme", ["", "http", "socks5"])
@pytest.mark.parametrize("front", ["", "websocket", "alpn"])
@pytest.mark.long
async def test_messages_round_trip_over_each_transport_without_logging_secrets(
    company: Company, scheme: str, front: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "fleetfed")
    settings: dict[str, Any] = {"port": company.port}
    files, inner = company.broker.pki.server(), company.broker.port
    async with contextlib.AsyncExitStack() as stack:
        if front == "websocket":
            settings = {"port": await stack.enter_async_context(websocket_front(files, inner)), "websocket": "/mqtt"}
        if front == "alpn":
            settings = {"port": await stack.enter_async_context(alpn_front(files, inner, "mqtt")), "alpn": "mqtt"}
        if scheme:
            port, process = await stack.enter_async_context(
                proxy(scheme, company.directory, only_port=settings["port"])
            )
            settings |= company.through(scheme, port)
        one = await stack.enter_async_context(member(company.config(**settings)))
        await echo(one, 3)
        assert one.session.meter.snapshot().sent > 300_000
        if scheme:
            process.kill()
            await eventually(lambda: f"the proxy 127.0.0.1:{port} cannot be reached" in one.session.trouble.cause)
    assert "secret" not in caplog.text


async def test_a_websocket_survives_the_pings_of_a_strict_server_during_an_upload(company: Company) -> None:
    clients: list[Any] = []
    async with (
        websocket_front(company.broker.pki.server(), company.broker.port, clients=clients) as port,
        member(company.config(port=port, websocket="/mqtt")) as one,
    ):
        await asyncio.wait_for(one.session.wait_connected(), PATIENCE)
        await asyncio.wait_for(await clients[0].ping(), PATIENCE)
        upload = asyncio.create_task(echo(one, 5))
        while not upload.done():
            await clients[0].ping()
            await asyncio.sleep(0)
        await upload
        assert not one.losses


@pytest.mark.long
async def test_a_new_token_is_used_without_a_restart(company: Company, caplog: pytest.LogCaptureFixture) -> None:
    (company.directory / "token").write_text("old-secret")
    async with member(company.config()) as one:
        await eventually(lambda: "check [broker] username and password_file" in one.session.trouble.cause)
        (company.directory / "token").write_text(TOKEN)
        await echo(one)
    assert "secret" not in caplog.text


@pytest.mark.long
async def test_system_ca_setting_verifies_against_the_system_trust_store(
    company: Company, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with member(company.config(ca=None, system_ca=True)) as one:
        await eventually(lambda: "is not trusted" in one.session.trouble.cause)
        monkeypatch.setenv("SSL_CERT_FILE", str(company.broker.pki.bundle()))
        await echo(one)


@pytest.mark.parametrize("content", [None, b"", b"\n", b"\xffsecret"])
def test_invalid_password_file_raises_config_error_at_startup(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "token").write_bytes(content)
    with pytest.raises(ConfigError, match=r"\[broker\] password_file") as raised:
        Session(ConnectionConfig(host="localhost", client_id="d-1", username="team", password_file=tmp_path / "token"))
    assert "xff" not in str(raised.value) + repr(raised.value.__context__)


@pytest.mark.long_cases
async def test_different_prefixes_isolate_members_with_the_same_id_and_topics(
    any_plain_broker: RunningBroker, peer: MakePeer
) -> None:
    will = WillMessage(topic="state", payload=b"lost", qos=1)
    everything = await peer(any_plain_broker.config("reader"), "#")
    one = await peer(any_plain_broker.config("d-1", topic_prefix="a/b", client_id_prefix="a-"), "#", will=will)
    two = await peer(any_plain_broker.config("d-1", topic_prefix="c/", client_id_prefix="c-"), "#")
    await everything.session.publish("work", b"foreign")
    await one.session.publish("work", b"one")
    await two.session.publish("work", b"two")
    await one.until(lambda: one.messages)
    assert not one.losses
    await one.stop()
    await everything.until(lambda: len(everything.messages) == 4)
    await two.until(lambda: two.messages)
    assert [topic for topic, _, _ in everything.messages] == ["work", "a/b/work", "c/work", "a/b/state"]
    assert (one.messages, two.messages) == ([("work", b"one", False)], [("work", b"two", False)])


@pytest.mark.long_cases
async def test_stale_subscription_outside_the_topic_prefix_delivers_nothing(
    any_plain_broker: RunningBroker, peer: MakePeer
) -> None:
    await (await peer(any_plain_broker.config("d-1"), "work")).stop()
    one = await peer(any_plain_broker.config("d-1", topic_prefix="a"), "work")
    other = await peer(any_plain_broker.config("d-2"))
    await other.session.publish("work", b"foreign")
    await other.session.publish("a/work", b"own")
    await one.until(lambda: one.messages)
    assert (one.payloads, one.session.statistics().malformed) == ([b"own"], 1)
