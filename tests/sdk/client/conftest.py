"""A scripted coordinator and its operator, on a real broker with TLS and its access list."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from fleetfed_testing.brokers import free_port
from fleetfed_testing.scripted_coordinator import Scripted

from fleetfed.broker.config import BrokerConfig, broker_tls
from fleetfed.broker.embedded.server import EmbeddedBroker
from fleetfed.broker.render import render_acl
from fleetfed.cloud_coordinator.authority.keys.inventory import inventory_of
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import make_trust
from fleetfed.sdk.client.control import OperatorConfig
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.mqtt.config import Endpoint


@pytest.fixture(scope="session")
def keyring(tmp_path_factory: pytest.TempPathFactory) -> Keyring:
    keyring = Keyring.create(tmp_path_factory.mktemp("control") / "keys", "demo", now=unix_ms())
    keyring.issue(
        [
            NewMember(id="broker", role=MemberRole.BROKER, hosts=("127.0.0.1",)),
            NewMember(id="coordinator", role=MemberRole.COORDINATOR),
            NewMember(id="operator", role=MemberRole.OPERATOR),
            NewMember(id="mallory", role=MemberRole.OPERATOR),
        ],
        now=unix_ms(),
    )
    make_trust(keyring, now=unix_ms())
    return keyring


@pytest.fixture
async def broker(keyring: Keyring, tmp_path: Path) -> AsyncIterator[EmbeddedBroker]:
    acl = tmp_path / "acl"
    acl.write_text(render_acl(inventory_of(keyring)))
    broker = EmbeddedBroker(
        BrokerConfig(port=free_port(), tls=broker_tls(keyring.identity_directory("broker")), acl_file=acl)
    )
    await broker.start()
    yield broker
    await broker.stop()


@pytest.fixture
def operator(keyring: Keyring, broker: EmbeddedBroker) -> OperatorConfig:
    assert broker.port
    return OperatorConfig(
        identity=keyring.identity_directory("operator"), broker=Endpoint(host="127.0.0.1", port=broker.port)
    )


@pytest.fixture
async def coordinator(keyring: Keyring, broker: EmbeddedBroker) -> AsyncIterator[Scripted]:
    assert broker.port
    scripted = Scripted(keyring, broker.port)
    task = asyncio.create_task(scripted.session.run())
    await scripted.session.wait_connected()
    yield scripted
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task
