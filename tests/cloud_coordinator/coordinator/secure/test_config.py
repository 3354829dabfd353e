"""Large fleets get buckets and a robust rule by default."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.scripted_gateway import ScriptedGateway, contribution_of

from fleetfed.cloud_coordinator.coordinator.privacy.config import PrivacyConfig
from fleetfed.cloud_coordinator.coordinator.secure.config import for_fleet
from fleetfed.shared.aggregate.robust import Robust
from fleetfed.shared.wire.messages import Mode, Weighting
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.secure.rounds import last_round, secure_settings


@pytest.mark.parametrize("restart", [False, True])
async def test_a_fleet_of_50_gets_buckets_and_the_reweighted_mean_by_default(worlds: Any, restart: bool) -> None:
    devices = [f"d{i}" for i in range(50)]

    async def step(*, liars: int, **settings: Any) -> Any:
        world = worlds(rounds=secure_settings(rounds=1, start_when=50, **settings))
        gateway = ScriptedGateway(world.fleet, "g", devices)
        await world.join(gateway)
        plan, plan_hash, ring = world.plan()
        headers = []
        for number, device in enumerate(devices):
            values = np.full(ring.layout.dimension, -ring.limit(1) if number < liars else 1, dtype=np.int8)
            words = ring.layout.pack(values, contribution_of("any", ring)[1])
            headers.append(gateway.update(device, plan, plan_hash, ring, words=words).message.header.encode())
        await world.deliver("g", Verb.PROPOSE, gateway.propose(plan, plan_hash, headers))
        commit, commit_hash, _ = world.commits("g")[-1]
        if restart:
            await world.restart()
        await world.deliver("g", Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
        assert last_round(world)["contributors"] == 50
        return world.store.latest_version().sha256

    assert await step(liars=0) == await step(liars=1) != await step(liars=1, auto_buckets=False)


@pytest.mark.parametrize(
    ("devices", "parameters", "changes", "bucket"),
    [
        (49, 6090, {}, 0),
        (50, 200_000, {}, 5),
        (50, 200_001, {}, 0),
        (200, 6090, {}, 5),
        (1000, 6090, {}, 0),
        (1000, 6090, {"fraction": 0.1}, 5),
        (1000, 6090, {"minimum_cohort": 25}, 25),
        (100, 6090, {"mode": Mode.PLAIN}, 0),
        (100, 6090, {"labels": {"kind": "pump"}}, 0),
        (100, 6090, {"update_bytes": 5000}, 5),
        (100, 6090, {"cohort_cap": 4}, 0),
        (100, 6090, {"bucket": 7}, 0),
        (100, 6090, {"weighting": Weighting.UNIFORM, "privacy": PrivacyConfig()}, 0),
    ],
)
def test_which_rounds_get_the_default_buckets(devices: int, parameters: int, changes: Any, bucket: int) -> None:
    given = secure_settings(**changes)
    expected = replace(given, bucket=bucket, robust=Robust.REWEIGHTED_MEAN) if bucket else given
    assert for_fleet(given, devices=devices, parameters=parameters) == expected
