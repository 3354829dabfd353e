"""Covers what a device's owner decides, in a fleet of processes: floor, consent, pause and withdrawal."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.command_line import run_module
from fleetfed_testing.local_fleet import LocalFleet, running
from fleetfed_testing.waiting import PATIENCE

from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.wire.messages import Command

pytestmark = pytest.mark.slow


async def contributors(fleet: LocalFleet, number: int) -> list[str]:
    await fleet.finished(number)
    return list((await fleet.ask(Command.ROUND_CONTRIBUTORS, round=number))["devices"])


async def wait_until_ready(fleet: LocalFleet, count: int) -> None:
    async with asyncio.timeout(PATIENCE):
        while (await fleet.ask(Command.FLEET_LIST))["devices_ready"] != count:  # noqa: ASYNC110 - the list lags
            await asyncio.sleep(0.2)


async def test_device_owner_can_set_a_policy_floor_consent_pause_and_withdraw(tmp_path: Path) -> None:
    async with running(
        tmp_path / "fleet", devices=3, cohort=2, plain=True, without=["d-03"], rounds={"start_when": 2}
    ) as fleet:
        others, config, operator = fleet.devices[:2], fleet.directory.config("d-03"), fleet.directory.operator
        secure: dict[str, Any] = {"mode": "secure", "minimum_cohort": 2}
        tables = "[policy]\nminimum_cohort = 2\nsame_work = false\n[consent]\nrequired = true"
        config.write_text(f"{config.read_text()}\n{tables}\n")
        await fleet.start_again("d-03")
        await fleet.held_by_all(1)

        assert "paused     the owner has not consented yet" in await run_module("device", "status", "--config", config)
        await fleet.begin(**secure)
        assert await contributors(fleet, 1) == others

        await run_module("device", "resume", "--config", config)
        await fleet.begin(start_when=3)
        assert await contributors(fleet, 2) == others
        assert (await fleet.finished(2))["declined"] == {"policy": 1}
        assert "in device.toml, mode plain is not allowed" in await run_module("device", "status", "--config", config)
        await fleet.begin(start_when=3, **secure)
        assert await contributors(fleet, 3) == fleet.devices
        without = await fleet.ask(Command.MODEL_SHOW, version=3)

        # The pause arrives during the training, and survives a crash.
        fleet.hold("d-03")
        await fleet.begin(start_when=3, **secure)
        await fleet.training("d-03")
        await run_module("device", "pause", "--config", config)
        fleet.release("d-03")
        assert await contributors(fleet, 4) == others
        await fleet.kill("d-03")
        await fleet.start_again("d-03")
        await fleet.begin(**secure)
        assert await contributors(fleet, 5) == others

        # The count lags, and may still be the one from before the pause.
        await wait_until_ready(fleet, 2)
        await run_module("device", "resume", "--config", config)
        # `start_when` gives up on a device whose restart takes more than 15 seconds.
        await wait_until_ready(fleet, 3)
        await fleet.begin(start_when=3, **secure)
        assert await contributors(fleet, 6) == fleet.devices

        printed = await run_module("cli", "fleet", "withdraw", "d-03", "-c", operator)
        assert "Rounds with its updates: 2.\nVersion 3 is the last" in printed
        assert "run `fleetfed model rollback 3`" in printed
        await fleet.begin(**secure)
        assert await contributors(fleet, 7) == others
        revoke, unquarantine = (line.partition("#")[0].split()[1:] for line in printed.splitlines()[-2:])
        await run_module("cli", *revoke, "--keys", fleet.directory.keys)
        await run_module("cli", *unquarantine)
        assert (await fleet.ask(Command.MODEL_ROLLBACK, version=3))["sha256"] == without["sha256"]
        await fleet.begin(**secure)
        assert await contributors(fleet, 8) == others
        assert (await fleet.ask(Command.FLEET_LIST))["quarantined"] == []
        async with asyncio.timeout(PATIENCE):
            while (await fleet.ask(Command.FLEET_DEVICES))["matched"] != 2:  # noqa: ASYNC110 - the list lags
                await asyncio.sleep(0.2)
        with pytest.raises(RejectedError, match="has never contributed"):
            await fleet.ask(Command.FLEET_SHOW, id="d-03")
