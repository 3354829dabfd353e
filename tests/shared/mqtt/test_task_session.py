"""Covers tasks that share one connection to a real broker."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from fleetfed_testing.brokers import RunningBroker
from fleetfed_testing.waiting import eventually

from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.mqtt.task_session import SharedConnection, TaskSession
from fleetfed.shared.wire.topics import Broadcast, MemberKind, SiteTopics, Verb

SITE = SiteTopics("demo", "north")
STATE, UPDATE = (SITE.up(MemberKind.DEVICE, "d-1", verb) for verb in (Verb.STATE, Verb.UPDATE))
TRUST = SITE.broadcast(Broadcast.TRUST)


class Member:
    """The sessions of one process. It records what each task receives, while that task's gate is open."""

    def __init__(self, broker: RunningBroker, name: str, tasks: list[str], filters: list[str]) -> None:
        self.sessions: dict[str, TaskSession] = {}
        self.received: dict[str, list[bytes]] = {task: [] for task in tasks}
        self.gates = {task: asyncio.Event() for task in tasks}
        connection = SharedConnection()
        for task in tasks:
            self.gates[task].set()
            self.sessions[task] = TaskSession(
                broker.config(name),
                task=task,
                connection=connection,
                subscriptions=filters,
                on_connect=lambda: asyncio.sleep(0),
                on_message=self._handler(task),
                on_disconnect=lambda _: asyncio.sleep(0),
                will=None if filters else WillMessage(topic=STATE, payload=f"lost {task}".encode(), qos=1, retain=True),
            )
        self.running = [asyncio.create_task(session.run()) for session in self.sessions.values()]

    def _handler(self, task: str) -> Callable[[str, bytes, bool], Awaitable[None]]:
        async def handle(_topic: str, payload: bytes, _retained: bool) -> None:
            await self.gates[task].wait()
            self.received[task].append(payload)

        return handle

    async def stop(self) -> None:
        for each in self.running:
            each.cancel()
        await asyncio.wait(self.running)


@pytest.fixture
async def pair(any_broker: RunningBroker) -> AsyncIterator[tuple[Member, Member]]:
    """A gateway with the tasks "" and "a", and a device that also has the task "unknown"."""
    gateway = Member(any_broker, "d-2", ["", "a"], [SITE.everything_up(), TRUST])
    device = Member(any_broker, "d-1", ["", "a", "unknown"], [])
    for each in (gateway, device):
        await each.sessions[""].wait_connected()
    yield gateway, device
    for each in (device, gateway):
        await each.stop()


@pytest.mark.long_cases
async def test_slow_task_does_not_block_another_task(pair: tuple[Member, Member]) -> None:
    gateway, device = pair
    gateway.gates[""].clear()
    for task, payload in (("", b"1"), ("", b"2"), ("a", b"3")):
        await device.sessions[task].publish(UPDATE, payload)
    await eventually(lambda: gateway.received == {"": [], "a": [b"3"]})
    gateway.gates[""].set()
    await eventually(lambda: gateway.received[""] == [b"1", b"2"])


@pytest.mark.long_cases
async def test_each_task_receives_only_its_own_presence_changes_and_will(pair: tuple[Member, Member]) -> None:
    gateway, device = pair
    for task, payload in (("", b"ready"), ("a", b"ready"), ("a", b"resting")):
        await device.sessions[task].publish(STATE, payload, retain=True)
    await device.stop()
    await eventually(lambda: gateway.received == {"": [b"ready", b"lost "], "a": [b"ready", b"resting", b"lost a"]})


@pytest.mark.long_cases
async def test_connection_closes_gracefully_after_all_tasks_disconnect(pair: tuple[Member, Member]) -> None:
    gateway, device = pair
    for session in device.sessions.values():
        await session.say_goodbye(b"bye")
    await device.stop()
    gateway.sessions[""].retain(TRUST, b"later")
    await eventually(lambda: gateway.received == {"": [b"bye", b"later"], "a": [b"bye", b"later"]})


@pytest.mark.long_cases
async def test_only_the_default_task_publishes_for_the_whole_fleet(pair: tuple[Member, Member]) -> None:
    gateway, device = pair
    device.sessions["a"].retain(TRUST, b"ignored")
    await gateway.sessions[""].unsubscribe([TRUST])
    device.sessions[""].retain(TRUST, b"trust")
    await eventually(lambda: gateway.received == {"": [], "a": [b"trust"]})


@pytest.mark.long_cases
async def test_message_for_an_unknown_task_is_routed_to_the_first_task(pair: tuple[Member, Member]) -> None:
    gateway, device = pair
    await device.sessions["unknown"].publish(UPDATE, b"x")
    await eventually(lambda: gateway.received == {"": [b"\xc1Tunknown\0x"], "a": []})


@pytest.mark.long_cases
@pytest.mark.parametrize(("left", "kept"), [("", "a"), ("a", "")])
async def test_broadcasts_for_a_removed_task_are_not_delivered_to_other_tasks(
    any_broker: RunningBroker, left: str, kept: str
) -> None:
    plan = SITE.broadcast(Broadcast.PLAN)
    await (before := Member(any_broker, "d-2", ["", "a"], [plan])).sessions[""].wait_connected()
    await before.stop()
    gateway, device = Member(any_broker, "d-1", ["", "a"], []), Member(any_broker, "d-2", [kept], [plan])
    await asyncio.gather(gateway.sessions[""].wait_connected(), device.sessions[kept].wait_connected())
    for task, payload in ((left, b"left"), (kept, b"kept")):
        await gateway.sessions[task].publish(plan, payload)
    await eventually(lambda: device.received[kept])
    await asyncio.gather(gateway.stop(), device.stop())
    assert device.received[kept] == [b"kept"]
