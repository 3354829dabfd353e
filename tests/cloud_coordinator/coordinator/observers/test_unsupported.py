"""Covers members that are older than the previous release: the coordinator leaves them out, and names them."""

import pytest
from fleetfed_testing.coordinator_harness import plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.messages import Command, MemberState, Presence
from fleetfed.shared.wire.topics import Verb


@pytest.fixture
def round_settings():
    return plain_rounds(start_when=3)


async def join_south(world, devices=("x",), **listed):
    south = ScriptedGateway(world.fleet, "south", list(devices))
    await world.join(south)
    await world.hear(south.name, Verb.DEVICES, south.listed(now=world.clock.now, **listed))
    return south


async def test_unsupported_gateway_is_named_and_its_proposal_is_rejected(world, north):
    south = await join_south(world)
    presence = Presence(state=MemberState.READY, session=1, since=world.clock.now, software="fleetfed-gateway 0.4.0")
    await world.hear(south.name, Verb.STATE, codec.encode(presence))
    await world.ask(Command.ROUND_START, rounds=1)
    plan, plan_hash, ring = world.plan()
    headers = [update.message.header.encode() for update in south.train(plan, plan_hash, ring)]
    await world.deliver(south.name, Verb.PROPOSE, south.propose(plan, plan_hash, headers))
    assert [each.reason for each in world.receipts(south.name)] == [RejectReason.UNKNOWN_VERSION]

    await world.run_round(north)
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert status["history"][0]["contributors"] == 3
    assert any("too old" in warning and south.name in warning for warning in status["warnings"])
    (row,) = (each for each in (await world.ask(Command.FLEET_LIST)).result["gateways"] if each["id"] == south.name)
    assert (row["state"], row["notes"][-1].partition(":")[0]) == ("not_ready", "too_old")


@pytest.mark.long_cases
@pytest.mark.parametrize(("problems", "left_out"), [({}, {"x"}), ({"x": "too_old"}, set())])
async def test_plan_leaves_out_an_unsupported_device_unless_its_gateway_does(world, north, problems, left_out):
    await join_south(world, software="fleetfed-device 0.4.0", problems=problems)
    await world.ask(Command.ROUND_START, rounds=1)
    assert world.quarantined() == left_out
    (row,) = (await world.ask(Command.FLEET_DEVICES, reason="too_old")).result["devices"]
    assert (row["id"], row["notes"][0].partition(":")[0]) == ("x", "too_old")


@pytest.mark.long
async def test_unsupported_devices_never_displace_a_quarantined_one_from_the_plan(world, north):
    await join_south(world, [f"x-{n}" for n in range(limits.MAX_QUARANTINED_DEVICES)], software="fleetfed-device 0.4.0")
    await world.ask(Command.FLEET_QUARANTINE, id="b", reason="smoke")
    await world.ask(Command.ROUND_START, rounds=1)
    assert ("b" in world.quarantined(), len(world.quarantined())) == (True, limits.MAX_QUARANTINED_DEVICES)


async def test_report_of_an_unsupported_device_counts_for_a_release(world, north):
    reports = {"release": 1, "held_back": "model_worse", "software": "fleetfed-device 0.4.0"}
    await join_south(world, problems={"x": "too_old"}, **reports)
    (row,) = (await world.ask(Command.RELEASE_LIST)).result["releases"]
    assert (row["devices"], row["held_back"]) == (4, {"model_worse": 1})
