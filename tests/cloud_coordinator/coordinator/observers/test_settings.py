"""The mark where a run with other settings began."""

from __future__ import annotations

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway


@pytest.mark.long
async def test_only_the_first_round_with_other_settings_is_marked(world: World, north: ScriptedGateway) -> None:
    for rounds, cap in ((1, 50), (2, 50), (2, 60)):
        assert not (await world.ask("round.start", rounds=rounds, aggregation={"weight_cap": cap})).error
        for _ in range(rounds):
            await world.run_round(north)
        await world.restart()
        await world.join(north)
    rows = (await world.ask("round.status")).result["history"]
    changes = {row["version"]: row["changed_settings"] for row in rows if "changed_settings" in row}
    assert changes == {5: ["aggregation.weight_cap = 60"]}
