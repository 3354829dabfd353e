"""Covers whole masked rounds at the coordinator, with and without buckets and helper."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.scripted_gateway import ScriptedGateway, contribution_of
from fleetfed_testing.small_models import small_model

from fleetfed.shared.aggregate.robust import Robust
from fleetfed.shared.control.states import State
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.wire.messages import Mode
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.secure.rounds import DEVICES, last_round, secure_settings


async def test_masked_sums_give_the_version_that_plain_ones_give_bit_for_bit(worlds: Any) -> None:
    found = []
    for mode, secure, bucket in (
        (Mode.PLAIN, [DEVICES], 0),
        (Mode.SECURE, [DEVICES], 0),
        (Mode.SECURE, [DEVICES[:5], DEVICES[5:]], 0),
        (Mode.SECURE, [DEVICES[:4], DEVICES[4:]], 3),
    ):
        world = worlds(rounds=secure_settings(mode=mode, bucket=bucket, rounds=2))
        gateways = [ScriptedGateway(world.fleet, f"g{i}", devices) for i, devices in enumerate(secure)]
        await world.join(*gateways)
        for number in range(2):
            await world.run_round(*gateways, seed=number)
        assert world.coordinator.machine.state is State.FINISHED
        found.append([(record.sha256, record.contributors) for record in world.store.versions(limit=10)])
    assert len(found[0]) == 3
    assert found == [found[0]] * 4


async def test_a_gateway_may_reveal_for_leaves_below_it(worlds: Any) -> None:
    for bucket in (0, 3):
        world = worlds(rounds=secure_settings(bucket=bucket))
        top = ScriptedGateway(world.fleet, "top", DEVICES[:4], below={"west": DEVICES[4:8], "east": DEVICES[8:]})
        await world.join(top)
        await world.run_round(top)
        assert world.manifest().version == 2
        assert last_round(world)["contributors"] == 12


@pytest.mark.parametrize("rule", [Robust.REWEIGHTED_MEAN, Robust.TRIMMED_MEAN, Robust.GEOMETRIC_MEDIAN])
async def test_a_lie_within_the_range_moves_a_robust_step_much_less_than_the_sum(worlds: Any, rule: Robust) -> None:
    async def step(robust: Robust, *, liars: int) -> Any:
        world = worlds(rounds=secure_settings(bucket=3, robust=robust, rounds=1))
        gateway = ScriptedGateway(world.fleet, "g", DEVICES)
        await world.join(gateway)
        plan, plan_hash, ring = world.plan()
        _, meta = contribution_of("any", ring)
        # All agree but for the last bit, which the dealing makes different every time.
        agreed = np.arange(ring.layout.dimension) % 2
        headers = []
        for number, device in enumerate(DEVICES):
            said = np.where(np.arange(agreed.size) % 12 == number, 1 - agreed, agreed)
            values = np.full_like(said, ring.limit(1)) if number < liars else said
            words = ring.layout.pack(values.astype(np.int8), meta)
            headers.append(gateway.update(device, plan, plan_hash, ring, words=words).message.header.encode())
        await world.deliver("g", Verb.PROPOSE, gateway.propose(plan, plan_hash, headers))
        commit, commit_hash, _ = world.commits("g")[-1]
        await world.deliver("g", Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
        file = world.store.versions(limit=1)[0].file
        return read_weights(world.coordinator.blobs.get(file), small_model()[1].table)

    moved = {}
    for robust in (Robust.NONE, rule):
        moved[robust] = np.linalg.norm(await step(robust, liars=1) - await step(robust, liars=0))
    assert moved[rule] < moved[Robust.NONE] / 2
