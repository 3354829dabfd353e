"""Train a fleet, and return its messages to a restored coordinator."""

from __future__ import annotations

from collections.abc import Callable

from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.recovery.catch_up import CatchUp
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import Held
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb

Start = Callable[..., World]


DEVICES = ["a", "b", "c"]


async def train(world: World, rounds: int) -> None:
    north = ScriptedGateway(world.fleet, "north", DEVICES)
    await world.join(north)
    for seed in range(rounds):
        await world.run_round(north, seed=seed)


async def returns(world: World, what: Broadcast, payload: bytes) -> CatchUp:
    """A gateway returns a message to a coordinator."""
    catch_up = world.coordinator.make_catch_up()
    world.coordinator.lag.behind, world.coordinator.lag.has_read = "", True
    held = codec.encode(Held(topic=world.topics.broadcast(what), payload=payload))
    await catch_up.message(world.topics.up(MemberKind.GATEWAY, "north", Verb.HELD), held)
    return catch_up
