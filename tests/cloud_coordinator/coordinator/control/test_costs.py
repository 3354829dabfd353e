"""The command that lists costs by round, site and owner."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.config import CostConfig
from fleetfed.cloud_coordinator.coordinator.control import report
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.update import Usage


@pytest.mark.long
async def test_costs_are_kept_by_round_site_and_owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(tmp_path, costs=CostConfig(keep_rounds=2))
    world.fleet.owners = {"a": "ann", "b": "bo", "c": "ann", "d": "ann"}
    north, south = ScriptedGateway(world.fleet, "north", "abc"), ScriptedGateway(world.fleet, "south", "d")
    north.usage = Usage(sent=0, received=1000, processor=2000, training=3000)
    await world.join(north, south)
    assert (await world.ask(Command.ROUND_COSTS)).result["rows"] == []
    for correct in (4, 5, 9):
        north.correct = south.correct = correct
        await world.run_round(north, south)
    await world.restart()

    async def table(by: str, *names: str, **others: int) -> list[tuple[object, ...]]:
        rows = (await world.ask(Command.ROUND_COSTS, by=by, **others)).result["rows"]
        return [(row[by], *(row[name] for name in names)) for row in rows]

    # No round has measured the last version yet.
    assert await table("round", "updates", "gain") == [(2, 4, pytest.approx(0.4)), (3, 4, None)]
    assert await table("round", "bytes_up", first=3) == [(3, world.coordinator.history[-1].update_bytes)]
    assert await table("site", "bytes_down", "unmeasured") == [("_", 0, 0), ("north", 6000, 0), ("south", 0, 2)]
    monkeypatch.setattr(report, "MAX_PAGE_ROWS", 1)
    assert await table("owner", "training_seconds", "gain", skip=1) == [("ann", 12, pytest.approx(0.3))]
    assert (await world.ask(Command.ROUND_COSTS, by="gain")).error == "invalid"
    await world.close()
