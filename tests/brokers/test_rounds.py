"""Covers whole rounds on RabbitMQ, also if it is killed in the middle of them.

Every role is a process of its own, over TLS with client certificates. The model takes ten chunks and an update two,
so that what a broker does with large payloads shows, too. RabbitMQ speaks MQTT 5 since 3.13.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.engines import RabbitMq
from fleetfed_testing.local_fleet import Engine, LocalFleet, running

from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID
from fleetfed.shared.wire import limits

pytestmark = pytest.mark.slow

DEVICES = 4
WIDTH = 60_000
LEARNING: dict[str, Any] = {"weight_cap": 500}
SECURE: dict[str, Any] = {**LEARNING, "mode": "secure", "minimum_cohort": 2, "update_bytes": 0}


async def models(path: Path, rounds: dict[str, Any], engine: Engine | None, **shape: Any) -> list[str]:
    """SHA-256 of the model after each of two rounds."""
    digests = []
    settings: dict[str, Any] = {
        "devices": DEVICES,
        "cohort": 2,
        "plain": rounds is LEARNING,
        "trainer": "repeatable",
        "seed": 7,
        "rounds": rounds,
        "width": WIDTH,
    }
    async with running(path, **settings, engine=engine, **shape) as fleet:
        assert fleet.model.stat().st_size > 9 * limits.CHUNK_DATA_BYTES
        for number in (1, 2):
            await fleet.begin()
            fact = await fleet.finished(number)
            assert (fact["outcome"], fact["contributors"]) == ("committed", DEVICES)
            digests.append(await fleet.held_by_all(number + 1))
        sizes = {row["update_bytes"] for name in fleet.devices for row in fleet.directory.status(name)["rounds"]}
        assert max(sizes) > limits.CHUNK_DATA_BYTES
    return digests


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The models that plain rounds make on the embedded broker."""
    return asyncio.run(models(tmp_path_factory.mktemp("plain"), LEARNING, None))


async def test_plain_rounds_produce_identical_models_on_every_broker(
    tmp_path: Path, engine: Engine, plain: list[str]
) -> None:
    assert await models(tmp_path, LEARNING, engine) == plain


async def test_two_tier_secure_rounds_produce_the_same_models_as_plain_rounds(
    tmp_path: Path, engine: Engine, plain: list[str]
) -> None:
    assert await models(tmp_path, SECURE, engine, gateways=2, tiers=2) == plain


async def assert_counted_once(fleet: LocalFleet, devices: int) -> None:
    """All devices were in the round, each exactly once: each moved a coordinate of its own, further than the clip."""
    fact = await fleet.finished()
    assert (fact["outcome"], fact["contributors"]) == ("committed", devices), fact
    moved = await fleet.weights(2) - await fleet.weights()
    own, others = moved[:devices], moved[devices:]
    assert own[0] > 0
    np.testing.assert_allclose(own[own.size // 2], own, rtol=0.05)
    assert np.abs(others).max() < own[0] / 100


@pytest.mark.parametrize("how", ["stopped", "killed", "wiped"])
async def test_broker_restart_during_a_round_loses_no_accepted_update(tmp_path: Path, how: str) -> None:
    """RabbitMQ, restarted in good order, cut off, and cut off with an empty disk afterward."""
    async with running(tmp_path, devices=4, cohort=2, gateways=2, engine=RabbitMq()) as fleet:
        fleet.hold("d-03", "d-04")
        await fleet.begin()
        await fleet.answered(2)
        if how == "stopped":
            await fleet.fleet.supervisor.stop([BROKER_ID])
        else:
            await fleet.kill(BROKER_ID)
        if how == "wiped":
            fleet.forget_broker_state()
        fleet.release("d-03")
        await fleet.start_again(BROKER_ID)
        fleet.release("d-04")
        await assert_counted_once(fleet, 4)


async def test_rounds_complete_after_coordinator_and_gateway_restart(tmp_path: Path, engine: Engine) -> None:
    """RabbitMQ hands out nothing that it keeps to who listens with a wildcard: everybody says it again."""
    async with running(tmp_path, devices=4, cohort=2, gateways=2, engine=engine) as fleet:
        fleet.hold("d-04")
        await fleet.begin()
        await fleet.answered(3)
        for name in (COORDINATOR_ID, "g-north"):
            await fleet.kill(name)
            await fleet.start_again(name)
        fleet.release("d-04")
        await assert_counted_once(fleet, 4)
        await fleet.begin()
        assert (await fleet.finished(2))["contributors"] == 4
