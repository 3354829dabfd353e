"""JSON requests: who may send them, what is executed once, and where the answers go."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.asyncapi import documented
from fleetfed_testing.coordinator_harness import World

from fleetfed.cloud_coordinator.coordinator.control.factory import command_handler
from fleetfed.cloud_coordinator.coordinator.control.json_requests import JsonRequests
from fleetfed.shared.audit.log import LOG_FILE_NAME, read_log
from fleetfed.shared.control.states import State
from fleetfed.shared.mqtt.message import Message
from fleetfed.shared.node.member_limits import MAX_BURST_MESSAGES
from fleetfed.shared.trust.certificates import Role

OWN = "ff1/demo/_/o/bot"
START = {"command": "round.start", "id": "1"}


def receiver(world: World) -> JsonRequests:
    requests = JsonRequests()
    requests.add_task(command_handler(world.coordinator), lambda handle: handle())
    return requests


async def send(world: World, request: object, *, on: str = "reply", retain: bool = False, **properties: Any) -> Any:
    """Return the answer, which must be the only packet, or None."""
    payload = request if isinstance(request, bytes) else json.dumps(request).encode()
    world.sent.packets.clear()
    await receiver(world).message(Message(f"{OWN}/up/json", payload, retain, 1, **properties))
    if not world.sent.packets:
        return None
    ((topic, answer, retained),) = world.sent.packets
    assert (topic, retained) == (f"{OWN}/dn/{on}", False)
    return documented("answer", answer)


async def allow(world: World, role: Role = Role.OPERATOR, site: str = "_", holder: str = "bot") -> str:
    certificate = world.fleet.identity(holder, role, site).encoded_certificate
    return (await world.ask("json.allow", id="bot", certificate=certificate)).error


async def test_changes_need_a_permission_and_a_valid_certificate_and_are_audited(world: World) -> None:
    assert (await send(world, {"command": "round.status"}))["result"]["state"] == "idle"
    assert "fleetfed round allow-json" in (await send(world, START))["detail"]
    assert not await allow(world)
    assert (await send(world, START))["repeated"], "a copy of a rejected request must not succeed later"
    await send(world, START | {"id": "2", "expires": world.clock.now - 1})
    assert world.state() is State.IDLE
    assert (await send(world, START | {"id": "3", "expires": world.clock.now + 1}))["ok"]
    assert not (await world.ask("json.deny", id="bot")).error
    assert (await world.ask("json.deny", id="bot")).error == "no_such_login"
    await send(world, {"command": "round.pause", "id": "4"})
    await allow(world)
    serial = world.fleet.identity("bot").certificate.serial
    assert not (await world.ask("keys.revoke", revocations=world.fleet.revocations(2, (serial,)))).error
    await send(world, {"command": "round.pause", "id": "5"})
    assert world.state() is State.WAITING
    entries = [each for each in read_log(world.config.state / LOG_FILE_NAME).entries if each.who == "bot"]
    assert [each.rejected for each in entries] == ["not_allowed", "clock", "", "not_allowed", "revoked"]
    assert (entries[2].what, entries[2].about) == ("round.start", {"via": "json", "request": "3"})


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "holder", [(Role.VIEWER, "_", "bot"), (Role.OPERATOR, "north", "bot"), (Role.OPERATOR, "_", "op")]
)
async def test_only_an_operator_of_the_fleet_gets_the_permission(world: World, holder: tuple[Role, str, str]) -> None:
    assert await allow(world, *holder) == "invalid"
    assert (await send(world, START))["error"] == "not_allowed"


@pytest.mark.long
async def test_a_redelivered_or_retained_request_starts_nothing_after_a_restart(world: World) -> None:
    await allow(world)
    first = await send(world, START)
    world.clock.now += 8 * 86_400_000
    assert (await send(world, {"command": "round.pause", "id": "1"}))["ok"]
    await world.restart()
    assert await send(world, START) == first | {"repeated": True}
    assert await send(world, START | {"id": "forgotten"}, retain=True) is None
    assert world.state() is State.PAUSED
    assert (await send(world, {"command": "round.resume", "id": "2"}))["result"]["state"] == "waiting"


async def test_a_malformed_request_is_counted_and_told_what_is_expected(world: World) -> None:
    await allow(world)
    changes: list[Any] = [
        {"id": ""},
        {"id": 1},
        {"id": "\ud800"},
        {"rounds": 0},
        {"rounds": True},
        {"rounds": "9"},
        {"rounds": 9, "command": "round.pause"},
        {"deadline": 9},
        {"allow_low_score": True},
        {"command": "round.abort"},
        {"command": []},
    ]
    requests = [b"", b"\xff", b"start", b"[" * 1024, b" " * 2000, [], {}, *(START | each for each in changes)]
    for request in requests:
        assert 'Expected {"command": ' in (await send(world, request))["detail"], request
    assert world.coordinator.context.rejected.snapshot() == {"malformed": len(requests)}
    answer = await send(world, START | {"task": "camera"})
    assert (answer["id"], answer["error"]) == ("1", "no_such_task")
    assert (await send(world, START, correlation=bytes(2000)))["error"] == "invalid"
    assert world.state() is State.IDLE


@pytest.mark.long
async def test_a_response_topic_outside_the_senders_replies_is_rejected(world: World) -> None:
    world.config = replace(world.config, broker=replace(world.config.broker, topic_prefix="lab"))
    await world.restart()
    await allow(world)
    ends = ("up/json", "dn/res", "dn/reply/x", "dn/reply-#", "dn/reply-a.b", "dn/reply\n")
    others = (f"{OWN}/dn/reply", "lab/ff1/demo/_/b/plan", "lab/ff1/demo/_/o/op/dn/reply")
    for topic in (*others, *(f"lab/{OWN}/{end}" for end in ends)):
        assert f"must be lab/{OWN}/dn/reply" in (await send(world, START, response_topic=topic))["detail"]
    assert world.state() is State.IDLE
    assert (await send(world, START, response_topic=f"lab/{OWN}/dn/reply-7", on="reply-7"))["ok"]


@pytest.mark.long
async def test_a_flood_of_requests_is_rate_limited(world: World) -> None:
    requests = receiver(world)
    for _ in range(2 * MAX_BURST_MESSAGES):
        await requests.message(Message(f"{OWN}/up/json", b"", False, 1))
    assert MAX_BURST_MESSAGES <= len(world.sent.on(f"{OWN}/dn/reply")) <= MAX_BURST_MESSAGES + 1


async def test_a_request_starts_a_given_number_of_rounds(world: World) -> None:
    await allow(world)
    assert (await send(world, START | {"rounds": 3}))["result"]["rounds"] == 3
    assert read_log(world.config.state / LOG_FILE_NAME).entries[-1].about["rounds"] == 3


@pytest.mark.long
async def test_json_start_cannot_replace_a_private_run_by_one_without_noise(world: World) -> None:
    await allow(world)
    assert not (await world.ask("round.start", privacy={"participations": 10})).error
    assert (await send(world, START))["error"] == "privacy_budget"
    assert world.coordinator.machine.run.config.privacy is not None
