"""`fleetfed broker check` leaves the broker and its fleet as they were."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from fleetfed_testing.brokers import Mosquitto
from fleetfed_testing.local_fleet import running

from fleetfed.broker.check.client import Client
from fleetfed.sdk.local.layout import COORDINATOR_ID
from tests.broker.check.command import RETAINED, Command, having, retain_presences

pytestmark = [pytest.mark.slow, pytest.mark.needs("mosquitto")]


def test_broker_check_leaves_no_session_and_preserves_retained_messages(
    command: Command, mosquitto_broker: Callable[..., Mosquitto]
) -> None:
    broker = mosquitto_broker(tls=False)
    retain_presences(broker)
    assert {"wills", "retained size"} <= having(command.rows("g-1", broker), "passed")

    async def look() -> None:
        client = Client(broker.config("g-1"), timeout=5)
        async with client.connected(resume=True):
            assert not client.session_present
            await client.subscribe("#")
            await client.wait(lambda: len(client.received) > len(RETAINED), expected=False)
        assert client.received == dict.fromkeys(RETAINED.values(), b"real")

    asyncio.run(look())


async def test_broker_check_does_not_disrupt_a_running_round(tmp_path: Path, command: Command) -> None:
    async with running(tmp_path / "fleet", devices=3, cohort=2, without=["d-03"], rounds={"start_when": 2}) as fleet:
        fleet.hold()
        await fleet.begin()
        await fleet.training("d-01")
        for path, expected in (
            (fleet.directory.operator, 0),
            (fleet.directory.config("d-03"), 0),
            (fleet.directory.config("d-01"), 2),
            (fleet.directory.config(COORDINATOR_ID), 2),
        ):
            status, text = await asyncio.to_thread(command.run, path)
            assert status == expected, text
        fleet.release()
        assert (await fleet.finished())["contributors"] == 2
    for name in (COORDINATOR_ID, *(each.id for each in fleet.tree.gateways)):
        assert not fleet.directory.status(name)["rejected"]
