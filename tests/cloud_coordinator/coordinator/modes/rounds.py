"""Settings and steps of masked rounds at the coordinator."""

from __future__ import annotations

from typing import Any

import numpy as np
from fleetfed_testing.coordinator_harness import World, round_config, with_cohort
from fleetfed_testing.scripted_gateway import ScriptedGateway, contribution_of

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.history import history_table
from fleetfed.shared.wire.topics import Verb

DEVICES = [f"d{i}" for i in range(12)]


def secure_settings(**changes: Any) -> RoundConfig:
    values: dict[str, Any] = {"weight_cap": 50, "start_when": len(DEVICES)}
    return round_config(**with_cohort(3, values | changes))


def last_round(world: World) -> dict[str, Any]:
    return history_table(world.coordinator.history[-1])


async def send_constant(world: World, gateway: ScriptedGateway, value: int) -> None:
    """Propose and reveal updates in which every coordinate has this value."""
    plan, plan_hash, ring = world.plan()
    words = ring.layout.pack(np.full(ring.layout.dimension, value, np.int8), contribution_of("any", ring)[1])
    updates = [gateway.update(device, plan, plan_hash, ring, words=words) for device in gateway.devices]
    headers = [update.message.header.encode() for update in updates]
    await world.deliver(gateway.name, Verb.PROPOSE, gateway.propose(plan, plan_hash, headers))
    commit, commit_hash, _ = world.commits(gateway.name)[-1]
    await world.deliver(gateway.name, Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
