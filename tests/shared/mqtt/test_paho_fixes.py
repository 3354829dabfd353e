"""The faults of paho-mqtt that one member or one server could trigger."""

from __future__ import annotations

import asyncio
import dataclasses
import gc
import os

import pytest
from fleetfed_testing.brokers import FleetPki, RunningBroker
from fleetfed_testing.mqtt.properties import write_varint
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.waiting import eventually
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt import network


def text(value: str) -> bytes:
    return len(value.encode()).to_bytes(2) + value.encode()


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "properties",
    [
        pytest.param(b"\x26" + text("k") + text("\ufeff"), id="byte order mark in a user property"),
        pytest.param(b"\x03" + text("\ufeff"), id="byte order mark in the content type"),
        pytest.param(b"\x08" + text("\ufeff"), id="byte order mark in the response topic"),
        pytest.param((b"\x26" + text("") + text("")) * 64, id="many user properties"),
    ],
)
async def test_properties_of_incoming_messages_are_not_parsed(
    any_plain_broker: RunningBroker, peer: MakePeer, properties: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway = await peer(any_plain_broker.config("g-1"), "up/+")
    monkeypatch.setattr(Properties, "readProperty", lambda *_: pytest.fail("paho parsed a property"))
    connect = text("MQTT") + b"\x05\x02\x00\x3c\x00" + text("d-1")
    publish = text("up/state") + b"\x00\x01" + write_varint(len(properties)) + properties + b"odd"
    _, member = await asyncio.open_connection("127.0.0.1", any_plain_broker.port)
    try:
        member.write(b"\x10" + write_varint(len(connect)) + connect + b"\x33" + write_varint(len(publish)) + publish)
        await gateway.until(lambda: gateway.messages or gateway.losses)
    finally:
        member.close()
    assert (gateway.payloads, gateway.losses) == ([b"odd"], [])
    assert gateway.session.statistics().version5


def test_other_paho_clients_in_the_process_still_get_properties() -> None:
    properties = Properties(PacketTypes.PUBLISH)
    properties.unpack(b"\x04\x03" + text("x"))
    assert properties.json() == {"ContentType": "x"}


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="needs /proc to count descriptors")
@pytest.mark.parametrize("handshake", ["tls", "websocket"])
@pytest.mark.long
async def test_a_failed_handshake_leaves_no_socket_open(
    any_broker: RunningBroker, peer: MakePeer, handshake: str, tmp_path
) -> None:
    config = any_broker.config("d-1", reconnect_cap=0.01, websocket="/mqtt" if handshake == "websocket" else "")
    assert config.tls is not None
    if handshake == "tls":
        config = dataclasses.replace(config, tls=dataclasses.replace(config.tls, ca=FleetPki(tmp_path / "x").bundle()))
    gc.disable()
    try:
        before = len(os.listdir("/proc/self/fd"))
        one = await peer(config, connected=False)
        await eventually(lambda: one.session.statistics().failed_connects >= 5)
        await one.stop()
        await eventually(lambda: len(os.listdir("/proc/self/fd")) <= before)
    finally:
        gc.enable()
    # A socket that was left to the collector warns here, which fails the test.
    gc.collect()


@pytest.mark.long_cases
def test_mqtt_proxy_environment_variable_is_rejected(any_broker: RunningBroker, monkeypatch) -> None:
    monkeypatch.setenv("MQTT_PROXY", "http://127.0.0.1:3128")
    with pytest.raises(ConfigError, match=r"MQTT_PROXY is not supported.*\[broker\] proxy"):
        network.check_files(any_broker.config("d-1"))
