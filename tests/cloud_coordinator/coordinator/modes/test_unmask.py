"""Covers invalid masked sums: garbage costs its gateway, and no more."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.modes import secure as masked
from fleetfed.shared.aggregate.meta import Contribution
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.messages import Outcome
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.modes.rounds import DEVICES, last_round, secure_settings

# --- Wrong sums -------------------------------------------------------------------------------------------------------


async def garbage(world: World, gateway: ScriptedGateway, *devices: str) -> None:
    """The gateway proposes all its devices, of which these have masked noise; it reveals rightly."""
    plan, plan_hash, ring = world.plan()
    rng = np.random.default_rng(7)
    updates = [
        gateway.update(
            device,
            plan,
            plan_hash,
            ring,
            words=rng.integers(0, 2**63, size=ring.layout.n_words, dtype=np.uint64) if device in devices else None,
        )
        for device in gateway.devices
    ]
    headers = [update.message.header.encode() for update in updates]
    await world.deliver(gateway.name, Verb.PROPOSE, gateway.propose(plan, plan_hash, headers))
    commit, commit_hash, _ = world.commits(gateway.name)[-1]
    await world.deliver(gateway.name, Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))


@pytest.mark.long
async def test_garbage_in_a_sum_costs_its_gateway_and_not_the_round(worlds: Any) -> None:
    world = worlds()
    bad = ScriptedGateway(world.fleet, "bad", DEVICES[:4])
    good = ScriptedGateway(world.fleet, "good", DEVICES[4:])
    await world.join(bad, good)
    await garbage(world, bad, "d0")
    assert world.receipts("bad")[-1].reason is RejectReason.OUT_OF_RANGE
    await world.run_round(good)
    assert world.manifest().version == 2
    row = last_round(world)
    assert row["contributors"] == 8
    assert row["committed"] == 12
    assert row["failed_reveals"] == {"out_of_range": 1}
    assert [record.id for record in world.store.devices()] == sorted(DEVICES[4:])
    assert world.coordinator.context.rejected.snapshot()[RejectReason.OUT_OF_RANGE] == 1


@pytest.mark.long
async def test_garbage_in_the_only_sum_aborts_the_round(worlds: Any) -> None:
    world = worlds(rounds=secure_settings(rounds=1))
    bad = ScriptedGateway(world.fleet, "bad", DEVICES)
    await world.join(bad)
    await garbage(world, bad, "d0")
    assert world.end().outcome is Outcome.ABORTED
    assert world.end().reason.startswith("only 0 of")
    assert last_round(world)["mode"] == "secure"


# --- While a thread works ---------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_threaded_unmasking_matches_single_threaded_result(worlds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    found = []
    for threads in (False, True):
        if threads:
            monkeypatch.setattr(masked, "_MIN_SUM_BYTES_TO_CHECK_IN_THREAD", 0)
        world = worlds(rounds=secure_settings(rounds=1))
        gateway = ScriptedGateway(world.fleet, "g", DEVICES)
        await world.join(gateway)
        await world.run_round(gateway)
        found.append(world.store.latest_version())
    assert found[0].version == 2
    assert found[0].sha256 == found[1].sha256


@pytest.mark.long
async def test_wrapped_sum_is_rejected_and_next_plan_has_more_capacity(worlds: Any) -> None:
    world = worlds(rounds=secure_settings(start_when=3))
    await world.join(ScriptedGateway(world.fleet, "h", DEVICES[:3]))
    # The other devices connect after the plan was made for three.
    gateway = ScriptedGateway(world.fleet, "h", [f"d{i}" for i in range(33)])
    plan, plan_hash, ring = world.plan()
    assert ring.safe_count < len(gateway.devices)
    said = Contribution(weight=1, examples=1, training_loss=1.0, clipped=(0, 0), log2_rms=(0.0, 0.0))
    words = ring.layout.pack(np.full(ring.layout.dimension, ring.own_limit), ring.meta.encode(said))
    updates = [gateway.update(device, plan, plan_hash, ring, words=words.copy()) for device in gateway.devices]
    headers = [update.message.header.encode() for update in updates]
    await world.deliver("h", Verb.PROPOSE, gateway.propose(plan, plan_hash, headers))
    commit, commit_hash, _ = world.commits("h")[-1]
    await world.deliver("h", Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
    assert world.receipts("h")[-1].reason is RejectReason.WRAPPED
    assert last_round(world)["failed_reveals"] == {"wrapped": 1}
    assert world.store.latest_version().version == 1
    await world.pass_time(10_000)
    assert world.plan()[0].round == plan.round + 1
    assert world.plan()[2].safe_count >= len(gateway.devices)
