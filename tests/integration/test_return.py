"""Covers a device that returns after it has been off."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.engines import MosquittoBroker
from fleetfed_testing.local_fleet import LocalFleet, prepared, running
from fleetfed_testing.waiting import eventually

from fleetfed.sdk.local.layout import BROKER_ID

pytestmark = pytest.mark.slow


async def received_until_stop(fleet: LocalFleet, name: str) -> int:
    await fleet.fleet.supervisor.stop([name])
    return int(fleet.directory.status(name)["wire"]["received"])


async def test_device_that_missed_many_rounds_downloads_about_as_much_as_a_new_one(tmp_path: Path) -> None:
    async with prepared(tmp_path, devices=3, cohort=2, engine=MosquittoBroker(), rounds={"start_when": 2}) as fleet:
        fleet.settings.device["run"]["stop_as"] = "disconnected"
        await fleet.start()
        await fleet.held_by_all(1)
        new = await received_until_stop(fleet, "d-03")
        await fleet.begin(60)
        await fleet.finished(60)
        await fleet.start_again("d-03")
        await fleet.held_by_all(61)
        assert await received_until_stop(fleet, "d-03") - new < 2 * new


async def test_sleeping_devices_join_and_learn_their_outcome_after_broker_restarts(tmp_path: Path) -> None:
    async with running(tmp_path, devices=2, cohort=2, engine=MosquittoBroker()) as fleet:
        await fleet.held_by_all(1)
        await fleet.fleet.supervisor.stop(["d-02"])
        await fleet.begin()
        await fleet.has_a_receipt("d-01")
        await fleet.fleet.supervisor.stop(["d-01"])
        for name in ("d-02", "d-01"):
            await fleet.kill(BROKER_ID)
            await fleet.start_again(BROKER_ID)
            await fleet.start_again(name)
            assert (await fleet.finished())["contributors"] == 2
        await eventually(lambda: fleet.directory.status("d-01")["rounds"][-1].get("result") == "counted in version 2")
