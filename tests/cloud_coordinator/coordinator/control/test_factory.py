"""The command handler is connected to every part of the coordinator."""

from __future__ import annotations

from fleetfed_testing.coordinator_harness import World

from fleetfed.shared.wire.messages import Command


async def test_the_status_shows_warnings_that_arise_after_the_handler_was_built(world: World) -> None:
    before = (await world.ask(Command.ROUND_STATUS)).result["warnings"]
    world.coordinator.machine.measurement_rejected = "the evaluation could not open"
    after = (await world.ask(Command.ROUND_STATUS)).result["warnings"]
    (evaluation,) = (each for each in after if each not in before)
    assert evaluation == "the evaluation could not open"
