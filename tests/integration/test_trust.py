"""Covers trust metadata in a fleet of processes: a new policy reaches every tier, and outlives a kill -9."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import LocalFleet, running
from fleetfed_testing.waiting import PATIENCE

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.keys.owners import Owners
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire.messages import Command


async def publish(fleet: LocalFleet, policy: Policy) -> None:
    """What the owners do, with all keys at hand."""
    owners = Owners(fleet.directory.keys / "trust")
    owners.stage_targets(now=unix_ms(), policy=policy)
    assert owners.sign() == []
    await fleet.ask(Command.KEYS_PUBLISH, bundle=owners.bundle())


async def under(fleet: LocalFleet, version: int, names: Iterable[str]) -> None:
    """Wait until members say that a policy is active."""
    async with asyncio.timeout(PATIENCE):
        for name in names:
            while fleet.directory.status(name).get("trust", {}).get("policy") != version:  # noqa: ASYNC110
                await asyncio.sleep(0.02)


@pytest.mark.slow
@pytest.mark.smoke
async def test_new_policy_reaches_every_tier_and_survives_process_kills(tmp_path: Path) -> None:
    async with running(tmp_path, devices=2, cohort=2, gateways=1, tiers=2) as fleet:
        gateways = [gateway.id for gateway in fleet.tree.gateways]
        await fleet.begin()
        assert (await fleet.finished())["outcome"] == "committed"
        await under(fleet, 1, (*gateways, *fleet.devices))

        await publish(fleet, replace(fleet.policy, minimum_lane_bits=8))
        await under(fleet, 2, fleet.devices)
        for name in (*gateways, fleet.devices[0], "coordinator"):
            await fleet.kill(name)
        for name in (*gateways, fleet.devices[0], "coordinator"):
            await fleet.start_again(name)
        await fleet.begin()
        assert (await fleet.finished(2))["contributors"] == 2
        await under(fleet, 2, (*gateways, *fleet.devices))

        # The coordinator raises its own settings to the policy's, and rejects a command that names a weaker one.
        await publish(fleet, replace(fleet.policy, minimum_cohort=3))
        await under(fleet, 3, fleet.devices)
        with pytest.raises(RejectedError, match="policy"):
            await fleet.ask(Command.ROUND_START, aggregation={"mode": "secure", "minimum_cohort": 2})


@pytest.mark.slow
async def test_keys_publish_fails_while_a_change_lacks_signatures(tmp_path: Path) -> None:
    async with running(tmp_path, devices=1, without=("g-north", "d-01")) as fleet:
        await fleet.ask(Command.ROUND_STATUS)
        command = ["keys", "publish", "--keys", str(fleet.directory.keys), "--config", str(fleet.directory.operator)]
        owners = Owners(fleet.directory.keys / "trust")
        owners.stage_targets(now=unix_ms(), policy=replace(fleet.policy, minimum_cohort=9))
        assert await asyncio.to_thread(run, command) == 1
        owners.sign()
        assert await asyncio.to_thread(run, command) == 0
