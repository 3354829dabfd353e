"""Covers fleets of one, two and three tiers: the same updates make the same model file, bit for bit."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.local_fleet import running
from fleetfed_testing.waiting import eventually

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.wire.messages import Command

ROUNDS = 3
SETTINGS: dict[str, Any] = {
    "devices": 8,
    "cohort": 2,
    "trainer": "repeatable",
    "seed": 7,
    "rounds": {"weight_cap": 500, "quorum_fraction": 1.0, "minimum_sums": 1},
}


async def final_model(path: Path, **shape: Any) -> str:
    async with running(path, **SETTINGS, **shape) as fleet:
        await fleet.begin(ROUNDS)
        fact = await fleet.finished(ROUNDS)
        assert fact["contributors"] == SETTINGS["devices"]
        return await fleet.held_by_all(ROUNDS + 1)


@pytest.mark.slow
async def test_final_model_is_independent_of_the_gateway_topology(tmp_path: Path) -> None:
    flat = await final_model(tmp_path / "flat", gateways=1, tiers=1)
    assert await final_model(tmp_path / "wide", gateways=3, tiers=1) == flat
    assert await final_model(tmp_path / "two", gateways=3, tiers=2) == flat
    assert await final_model(tmp_path / "three", gateways=4, tiers=3) == flat


@pytest.mark.slow
async def test_quarantine_and_revocation_reach_their_devices_through_two_tiers(tmp_path: Path) -> None:
    async with running(tmp_path, devices=6, cohort=2, gateways=2, tiers=2) as fleet:
        # One device of each site.
        quarantined, revoked = {place.site: place.id for place in fleet.tree.devices}.values()
        await fleet.begin(1)
        await fleet.finished(1)
        await fleet.ask(Command.FLEET_QUARANTINE, id=quarantined)
        keyring = Keyring.load(fleet.directory.keys)
        keyring.revoke([revoked], now=unix_ms())
        await fleet.ask(Command.KEYS_REVOKE, revocations=keyring.revocations())
        await eventually(lambda: "was revoked" in fleet.directory.status(revoked).get("not_ready_reason", ""))
        await fleet.begin(1, start_when=4)
        assert (await fleet.finished(2))["contributors"] == 4
        assert [each["round"] for each in fleet.directory.status(quarantined)["rounds"]] == [1]
