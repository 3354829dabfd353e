"""A masked plan and its commits, and reveals that arrive while one is unmasked."""

from __future__ import annotations

from typing import Any
from unittest import mock

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.modes import seeds
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.secure.masking import open_seed
from fleetfed.shared.wire.messages import Command, Mode
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.modes.rounds import DEVICES, secure_settings


async def test_plan_specifies_the_secure_aggregation_parameters(worlds: Any) -> None:
    world = worlds(rounds=secure_settings(minimum_owners=1))
    await world.join(ScriptedGateway(world.fleet, "g", DEVICES))
    plan, _, _ = world.plan()
    current = world.coordinator.active.updates
    assert plan.mode is Mode.SECURE
    assert plan.secure is not None
    assert plan.secure.seal_key == current.secret.public
    assert (plan.secure.minimum_cohort, plan.secure.minimum_owners) == (3, 1)


async def test_each_seed_is_opened_once(worlds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    counted = mock.Mock(wraps=open_seed)
    monkeypatch.setattr(seeds, "open_seed", counted)
    world = worlds(rounds=secure_settings(rounds=1))
    gateway = ScriptedGateway(world.fleet, "g", DEVICES)
    await world.join(gateway)
    await world.run_round(gateway, then_compare=False)
    assert world.store.latest_version().contributors == counted.call_count == len(DEVICES)


@pytest.mark.long
async def test_a_sum_is_unmasked_without_the_masks_of_valid_updates_that_the_commit_excludes(worlds: Any) -> None:
    world = worlds(rounds=secure_settings(rounds=1, cohort_cap=len(DEVICES) - 1))
    gateway = ScriptedGateway(world.fleet, "g", DEVICES)
    await world.join(gateway)
    await world.run_round(gateway)
    commit, _, _ = world.commits("g")[-1]
    assert list(commit.excluded.values()) == [RejectReason.COHORT_FULL]
    assert world.store.latest_version().contributors == len(DEVICES) - 1


async def proposed(world: World, gateway: ScriptedGateway) -> Any:
    """The reveal that the gateway owes."""
    plan, plan_hash, ring = world.plan()
    headers = [update.message.header.encode() for update in gateway.train(plan, plan_hash, ring)]
    await world.deliver(gateway.name, Verb.PROPOSE, gateway.propose(plan, plan_hash, headers))
    commit, commit_hash, _ = world.commits(gateway.name)[-1]
    return gateway.reveal(plan, ring, commit, commit_hash)


@pytest.mark.long
async def test_reveal_is_rejected_as_late_if_round_ends_during_unmasking(worlds: Any) -> None:
    world = worlds()
    gateway = ScriptedGateway(world.fleet, "g", DEVICES)
    await world.join(gateway)
    message = await proposed(world, gateway)
    async with world.busy_workers():
        await world.deliver("g", Verb.REVEAL, message)
        await world.ask(Command.ROUND_ABORT, reason="test")
    assert world.receipts("g")[-1].reason is RejectReason.LATE
    assert world.store.latest_version().version == 1


@pytest.mark.long
async def test_reveal_repeated_during_unmasking_is_unmasked_once(worlds: Any) -> None:
    world = worlds(rounds=secure_settings(rounds=1))
    gateway = ScriptedGateway(world.fleet, "g", DEVICES)
    await world.join(gateway)
    message = await proposed(world, gateway)
    async with world.busy_workers():
        for _ in range(3):
            await world.deliver("g", Verb.REVEAL, message)
    assert [receipt.reason for receipt in world.receipts("g")] == [None]
    assert world.store.latest_version().contributors == len(DEVICES)


@pytest.mark.long
async def test_a_sum_with_blinded_held_out_scores_counts_without_them(worlds: Any) -> None:
    world = worlds(rounds=secure_settings(rounds=1))
    blinded, other = ScriptedGateway(world.fleet, "a", DEVICES[:3]), ScriptedGateway(world.fleet, "b", DEVICES[3:])
    blinded.correct, other.correct = 1, 8
    await world.join(blinded, other)
    plan, plan_hash, ring = world.plan()
    first, *updates = blinded.train(plan, plan_hash, ring)
    first.meta[4:7] = 0
    words = ring.layout.pack(first.values, ring.meta.blind_missing_holdout(first.meta, np.random.default_rng(1).bytes))
    updates.append(blinded.update(first.device, plan, plan_hash, ring, words=words))
    with mock.patch.object(blinded, "train", return_value=updates):
        await world.run_round(blinded, other, then_compare=False)
    row = (await world.ask(Command.ROUND_STATUS)).result["history"][-1]
    assert (row["contributors"], row["holdout_accuracy"]) == (len(DEVICES), 0.8)
    assert "no held-out score came from a." in str((await world.ask(Command.ROUND_STATUS)).result["warnings"])
