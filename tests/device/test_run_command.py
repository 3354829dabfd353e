"""Several devices in one process, which train in a function, in a fleet of real processes."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.functions import function_server
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.simulated_digits import X, Y

from fleetfed import partition, simulate
from fleetfed.models import zoo


@pytest.mark.slow
@pytest.mark.smoke
async def test_devices_in_one_process_with_a_flaky_function_match_the_simulation(tmp_path: Path) -> None:
    parts, ready = partition(X, Y, devices=3), zoo.load("digits", 1)
    model, broken = tmp_path / "digits.tflite", tmp_path / "broken.toml"
    model.write_bytes(ready.data)
    model.with_suffix(".card").write_bytes(ready.card.encode())
    broken.write_text("no settings")
    with function_server(tmp_path / "function") as server:
        for name, (x, y) in parts.items():
            np.savez(server.data / f"{name}.npz", x=x, y=y)
        async with prepared(tmp_path / "fleet", devices=3, cohort=2) as fleet:
            fleet.settings = replace(
                fleet.settings,
                model=model,
                device={"faas": server.settings, "run": {"seed": 1}},
                rounds={"minimum_cohort": 2, "start_when": 3, "quorum_fraction": 1.0, "time_budget_factor": 0},
                tables={"autostart": False},
            )
            await fleet.start(without=parts)
            configs = [str(each) for each in (broken, *map(fleet.directory.config, parts))]
            command = (sys.executable, "-P", "-m", "fleetfed.device", "run", "--config", *configs)
            running = await fleet.fleet.supervisor.start("devices", command)
            await fleet.held_by_all(1)
            server.fail(503)
            await fleet.begin(2, mode="secure", minimum_cohort=3)
            real = await fleet.held_by_all(3)
            await fleet.until(lambda status: status.state == "finished")
            await fleet.begin(1, privacy={"epsilon": 8.0, "participations": 5})
            assert await fleet.held_by_all(4) != real
            await fleet.fleet.supervisor.stop(["devices"])
        assert server.failures == 1
    assert real == (await asyncio.to_thread(simulate, model, parts, 2, progress=False)).sha256
    log = (fleet.directory.logs / "devices.log").read_text()
    assert running.process.returncode == 1
    assert f"these devices failed (see the log for details): {broken}\n" in log
    assert any(f"{name}: the function failed and will be called again: HTTP 503" in log for name in parts)
