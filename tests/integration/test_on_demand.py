"""Covers a fleet whose processes do what is due and exit (``--once``)."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import LocalFleet, prepared
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID
from fleetfed.sdk.local.processes import ChildProcess

pytestmark = pytest.mark.slow


async def start(fleet: LocalFleet, name: str, *, wait: float = 10 * PATIENCE) -> ChildProcess:
    """Start a role as a timer does; by default, a test fails before the role's wait is over."""
    return await fleet.fleet.supervisor.start(name, (*fleet.fleet.command(name), "--once", "--wait", str(wait)))


async def start_and_connect(fleet: LocalFleet, name: str) -> ChildProcess:
    running = await start(fleet, name)

    def is_connected() -> bool:
        status = fleet.directory.status(name)
        return status.get("pid") == running.process.pid and "not connected" not in status["not_ready_reason"]

    await eventually(is_connected)
    return running


async def exit_codes(started: list[ChildProcess]) -> set[int]:
    async with asyncio.timeout(PATIENCE):
        return {await each.process.wait() for each in started}


async def test_every_device_counts_in_whichever_order_the_roles_start(tmp_path: Path) -> None:
    masked = {"mode": "secure", "minimum_cohort": 2, "minimum_owners": 1, "quorum_fraction": 0.5}
    async with prepared(tmp_path, devices=4, cohort=2, gateways=2, tiers=2, rounds=masked) as fleet:
        fleet.lay_out()
        await fleet.start_broker()
        await fleet.connect()
        gateways = [place.id for place in sorted(fleet.tree.gateways, key=lambda place: place.level)]
        upward = [*fleet.devices, *gateways, COORDINATOR_ID]
        for number, order in enumerate((upward, upward[::-1]), start=1):
            # The operator's command waits at the broker until the coordinator starts.
            command = asyncio.create_task(fleet.begin())
            started = [await start_and_connect(fleet, name) for name in order]
            await command
            assert (await fleet.finished(number))["contributors"] == 4
            assert await exit_codes(started) == {0}, fleet.logs()
            await fleet.held_by_all(number + 1)


async def test_round_counts_all_devices_when_on_demand_sites_run_in_sequence(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=4, cohort=2, gateways=2) as fleet:
        sites = [
            [*(device.id for device in fleet.tree.devices if device.site == gateway.site), gateway.id]
            for gateway in fleet.tree.gateways
        ]
        await fleet.start(without=[name for site in sites for name in site])

        async def take_turns() -> None:
            for site in sites:
                assert await exit_codes([await start_and_connect(fleet, name) for name in site]) == {0}

        await take_turns()
        await fleet.begin()
        await take_turns()
        assert (await fleet.finished())["contributors"] == 4


async def test_broker_restart_while_every_role_sleeps_costs_no_update(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=2, cohort=2) as fleet:
        fleet.lay_out()
        upward = [*fleet.devices, "g-north", COORDINATOR_ID]
        for number, order in enumerate((upward, upward, upward[::-1]), start=1):
            await fleet.start_broker()
            await fleet.connect()
            command = asyncio.create_task(fleet.begin())
            started = [await start_and_connect(fleet, name) for name in order]
            await command
            assert (await fleet.finished(number))["contributors"] == 2
            assert await exit_codes(started) == {0}, fleet.logs()
            await fleet.held_by_all(number + 1)
            if number < 3:
                await fleet.disconnect()
                await fleet.kill(BROKER_ID)


async def test_every_role_fails_without_a_broker(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=1) as fleet:
        fleet.lay_out()
        names = (COORDINATOR_ID, fleet.tree.gateways[0].id, *fleet.devices)
        started = [await start(fleet, name, wait=0) for name in names]
        assert await exit_codes(started) == {1}
        for each in started:
            error = each.tail().splitlines()[-1]
            assert "broker" in error
            assert "--wait" in error
            assert "Traceback" not in each.log.read_text()
