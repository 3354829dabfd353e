"""Covers two fleets with the same names, and a stranger, on one Mosquitto without an access list."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from fleetfed_testing.brokers import free_port
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.mosquitto import MosquittoProcess
from paho.mqtt.client import Client, MQTTMessage, MQTTv5
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.subscribeoptions import SubscribeOptions

from fleetfed.broker.config import BrokerConfig
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.shared.wire.topics import VERB_RULES, Broadcast

pytestmark = [pytest.mark.slow, pytest.mark.needs("mosquitto")]

PREFIXES = ("lab/a", "lab/b")
GARBAGE = bytes(range(256))
UNSIGNED = ("/up/state", "/b/node")
"""Anybody can forge a presence, and so decide whom a round waits for; see docs/how-to/brokers.md."""
ROUNDS = 2


class ExistingBroker:
    """A broker that the fleet neither configures nor starts."""

    def __init__(self, port: int) -> None:
        self.port = port

    def lay_out(self, directory: Path, keyring: Keyring) -> None:
        pass

    async def start(self, fleet: LocalFleet, name: str) -> None:
        pass

    def forget(self) -> None:
        pytest.fail("the broker is not the fleet's")


@contextlib.contextmanager
def stranger(port: int, fleet: LocalFleet) -> Iterator[Counter[str]]:
    """Leave garbage on all topics, then copy each fleet's messages to the other's; count the copies by last level."""
    copied: Counter[str] = Counter()

    def copy(client: Client, _: object, message: MQTTMessage) -> None:
        if not message.topic.endswith(UNSIGNED):
            source, target = PREFIXES if message.topic.startswith(PREFIXES[0]) else PREFIXES[::-1]
            client.publish(message.topic.replace(source, target, 1), message.payload, qos=1)
            client.publish(message.topic, GARBAGE, qos=1)
            copied[message.topic.rpartition("/")[2]] += 1

    (gateway,) = fleet.tree.gateways
    members = [("_", "g", gateway.id), ("_", "o", "operator"), *((gateway.site, "d", each) for each in fleet.devices)]
    topics = [f"{site}/b/{what}" for site in ("_", gateway.site) for what in Broadcast]
    topics += [
        f"{site}/{kind}/{name}/{rule.direction}/{verb}"
        for site, kind, name in members
        for verb, rule in VERB_RULES.items()
    ]
    topics += [f"{gateway.site}/d/Not An Id/up/state", f"{gateway.site}/x/y/up/z"]
    # The coordinator's id, without a prefix.
    client = Client(CallbackAPIVersion.VERSION2, "coordinator", protocol=MQTTv5)
    client.on_message = copy
    client.connect("127.0.0.1", port)
    client.loop_start()
    try:
        for prefix in ("", "lab/", *(f"{each}/" for each in PREFIXES)):
            for topic in topics:
                sent = client.publish(f"{prefix}ff1/demo/{topic}", GARBAGE, qos=1, retain=True)
        sent.wait_for_publish()
        client.subscribe("lab/#", options=SubscribeOptions(qos=1, noLocal=True, retainHandling=2))
        yield copied
        assert client.is_connected()
    finally:
        client.disconnect()
        client.loop_stop()


async def train(fleet: LocalFleet) -> None:
    await fleet.start()
    await fleet.begin(ROUNDS)
    await fleet.held_by_all(ROUNDS + 1)


async def test_identically_named_fleets_on_a_shared_broker_stay_isolated(tmp_path: Path) -> None:
    mosquitto = MosquittoProcess(BrokerConfig(port=free_port()), tmp_path / "mosquitto")
    async with contextlib.AsyncExitStack() as stack:
        await mosquitto.start()
        stack.push_async_callback(mosquitto.stop)
        fleets = []
        for prefix in PREFIXES:
            own = prepared(tmp_path / prefix, devices=2, cohort=2, engine=ExistingBroker(mosquitto.port))
            fleets.append(fleet := await stack.enter_async_context(own))
            broker = {"tls": False, "topic_prefix": prefix, "client_id_prefix": f"{prefix[-1]}-"}
            fleet.settings = dataclasses.replace(fleet.settings, broker=broker)
        with stranger(mosquitto.port, fleets[0]) as copied:
            await asyncio.gather(*map(train, fleets))
        assert copied.keys() >= {"plan", "model", "trust", "update", "receipt", "propose", "commit", "reveal"}
        for fleet in fleets:
            history = (await fleet.until(lambda status: status.state == "finished")).history
            assert [(entry["outcome"], entry["contributors"]) for entry in history] == [("committed", 2)] * ROUNDS
            assert "bad_certificate" in (fleet.directory.logs / "g-north.log").read_text()
