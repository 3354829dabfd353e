"""The commands that quarantine devices."""

from __future__ import annotations

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.wire.messages import Command, Status
from fleetfed.shared.wire.topics import Broadcast


@pytest.mark.long
async def test_quarantine_that_drops_site_below_minimum_cohort_is_reported(world: World) -> None:
    north = ScriptedGateway(world.fleet, "north", [f"n{number}" for number in range(5)])
    south = ScriptedGateway(world.fleet, "south", [f"s{number}" for number in range(5)])
    await world.join(north, south)
    await world.ask(Command.ROUND_START, rounds=1, aggregation={"mode": "secure", "minimum_cohort": 5})
    await world.run_round(north, south)

    def told() -> list[tuple[str, int, tuple[str, ...]]]:
        published, _ = world.opened(Status, world.sent.retained[world.topics.broadcast(Broadcast.STATUS)])
        return [(site.site, site.devices, site.quarantined) for site in published.below_cohort]

    assert told() == []
    result = (await world.ask(Command.FLEET_QUARANTINE, id="n3")).result
    assert result["known"]
    (site,) = result["below_cohort"]
    assert (site["site"], site["devices"], site["needed"], site["quarantined"]) == ("north", 4, 5, ["n3"])
    await world.pass_time(1_000)
    assert told() == [("north", 4, ("n3",))]
    assert (await world.ask(Command.ROUND_STATUS)).result["below_cohort"] == [site]
    started = await world.ask(Command.ROUND_START, rounds=1, aggregation={"mode": "secure", "minimum_cohort": 5})
    assert started.result["below_cohort"] == [site]
    assert (await world.ask(Command.FLEET_UNQUARANTINE, id="n3")).error == ""
    await world.pass_time(1_000)
    assert told() == []


async def test_quarantine_of_unknown_id_reports_it_as_unknown(world: World) -> None:
    assert not (await world.ask(Command.FLEET_QUARANTINE, id="mistyped")).result["known"]


async def test_operator_can_quarantine_and_unquarantine_a_device(world: World, north: ScriptedGateway) -> None:
    assert (await world.ask(Command.FLEET_QUARANTINE, id="c")).result["quarantined"]
    assert world.coordinator.quarantine.devices["c"].by == "op"
    assert (await world.ask(Command.FLEET_QUARANTINE, id="c")).error == "already_quarantined"
    assert (await world.ask(Command.FLEET_QUARANTINE, id="No Such Id")).error == "invalid"
    assert not (await world.ask(Command.FLEET_UNQUARANTINE, id="c")).result["quarantined"]
    assert (await world.ask(Command.FLEET_UNQUARANTINE, id="c")).error == "not_quarantined"
    await world.ask(Command.ROUND_START, rounds=1)
    assert not world.quarantined()
