"""Programs that share one identity's connection, at real brokers: the host, its guests, and who takes its place."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from fleetfed_testing.brokers import RunningBroker
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.cloud_coordinator.keys.pki import MemberRole
from fleetfed.cloud_coordinator.operator.relay import place, session
from fleetfed.cloud_coordinator.operator.relay.frames import PROTOCOL, Welcome, frame
from fleetfed.cloud_coordinator.operator.relay.session import OperatorSession
from fleetfed.shared.mqtt.errors import SessionLostError
from fleetfed.shared.mqtt.session import Session


class Program:
    """One that has the identity `alice`, and what it heard."""

    def __init__(self, folder: Path, broker: RunningBroker, *filters: str) -> None:
        self.heard: list[tuple[str, bytes, bool]] = []
        self.session = OperatorSession(
            folder, broker.config("alice", MemberRole.OPERATOR), subscriptions=filters, on_message=self.hear
        )

    async def hear(self, topic: str, payload: bytes, retained: bool) -> None:
        self.heard.append((topic, payload, retained))

    @contextlib.asynccontextmanager
    async def runs(self) -> AsyncIterator[Program]:
        task = asyncio.create_task(self.session.run())
        try:
            await self.session.wait_connected()
            yield self
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


@pytest.fixture
def connects(caplog: pytest.LogCaptureFixture) -> Callable[[], int]:
    """How often anybody has connected to the broker."""
    caplog.set_level(logging.INFO, logger="fleetfed.shared.mqtt.session")
    return lambda: sum("connected to" in record.message for record in caplog.records)


async def test_guests_come_and_go_on_one_connection(
    any_broker: RunningBroker, tmp_path: Path, connects: Callable[[], int]
) -> None:
    async with Program(tmp_path, any_broker, "t/answers").runs() as host:
        await host.session.publish("t/answers", b"first")
        for number in range(3):
            async with Program(tmp_path, any_broker, "t/answers", "t/only").runs() as guest:
                await guest.session.publish("t/answers", b"%d" % number)
                await guest.session.publish("t/only", b"mine")
                await eventually(lambda heard=guest.heard: len(heard) == 2)  # type: ignore[misc]  # mypy infers no defaults of lambdas.
                assert guest.heard == [("t/answers", b"%d" % number, False), ("t/only", b"mine", False)]
        await eventually(lambda: len(host.heard) == 4)
        assert [payload for _, payload, _ in host.heard] == [b"first", b"0", b"1", b"2"]
    assert connects() == 1


async def test_a_host_that_ends_before_its_guest_logs_no_error(
    any_broker: RunningBroker, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Program(tmp_path, any_broker).runs():
        reader, writer = await asyncio.open_unix_connection(sock=place.ask(tmp_path))
        assert await reader.read(1)
    await reader.read()
    writer.close()
    await writer.wait_closed()
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


async def test_a_retained_message_reaches_each_program_once(any_broker: RunningBroker, tmp_path: Path) -> None:
    speaker = Session(any_broker.config("coordinator", MemberRole.COORDINATOR))
    speaking = asyncio.create_task(speaker.run())
    await speaker.wait_connected()
    await speaker.publish("t/status", b"1", retain=True)
    async with Program(tmp_path, any_broker, "t/status").runs() as host:
        await eventually(lambda: host.heard)
        async with Program(tmp_path, any_broker, "t/status").runs() as guest:
            await eventually(lambda: guest.heard)
            await speaker.publish("t/status", b"2", retain=True)
            await eventually(lambda: len(guest.heard) == 2 and len(host.heard) == 2)
    assert host.heard == guest.heard == [("t/status", b"1", True), ("t/status", b"2", False)]
    speaking.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await speaking


async def test_a_guest_takes_the_place_of_a_host_that_ends(
    embedded_broker: Callable[[], RunningBroker], tmp_path: Path, connects: Callable[[], int]
) -> None:
    broker = embedded_broker()
    async with contextlib.AsyncExitStack() as guests:
        async with Program(tmp_path, broker, "t/a").runs():
            first, second = [await guests.enter_async_context(Program(tmp_path, broker, "t/a").runs()) for _ in "12"]
        await eventually(lambda: first.session.connected and second.session.connected and connects() == 2)
        await first.session.publish("t/a", b"still here")
        await eventually(lambda: first.heard and second.heard)
    assert connects() == 2


async def test_guests_learn_that_the_broker_has_gone_and_is_back(
    embedded_broker: Callable[[], RunningBroker], tmp_path: Path
) -> None:
    broker = embedded_broker()
    async with Program(tmp_path, broker, "t/a").runs(), Program(tmp_path, broker, "t/b").runs() as guest:
        broker.stop()
        await eventually(lambda: not guest.session.connected)
        with pytest.raises(SessionLostError):
            await guest.session.publish("t/b", b"lost")
        with pytest.raises(SessionLostError):
            await guest.session.subscribe(["t/c"])
        broker.restart()
        await eventually(lambda: guest.session.connected)
        await guest.session.publish("t/c", b"made up for")
        await eventually(lambda: guest.heard == [("t/c", b"made up for", False)])


@pytest.mark.parametrize(
    ("first_words", "complaint"),
    [
        (Welcome(protocol=PROTOCOL + 1, broker="b:1", software="9.0", process=1), "process 1 has version 9.0"),
        (b"\0\0\0\1?", "its messages are invalid"),
        (b"\xff\xff\xff\xff", "its messages are invalid"),
        (b"", "does not answer"),
        (Welcome(protocol=PROTOCOL, broker="elsewhere:8883"), ""),
    ],
    ids=["of another version", "babbles", "boasts", "is stopped", "has another broker"],
)
async def test_a_program_connects_by_itself_beside_one_that(
    first_words: Welcome | bytes,
    complaint: str,
    embedded_broker: Callable[[], RunningBroker],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(session, "_PATIENCE", 0.2 if not first_words else PATIENCE)

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(first_words if isinstance(first_words, bytes) else frame(first_words))
        await reader.read()
        writer.close()

    program = Program(tmp_path, embedded_broker(), "t/a")
    with place.take(tmp_path) as channel:
        async with await asyncio.start_unix_server(greet, sock=channel), program.runs():
            await program.session.publish("t/a", b"heard")
            await eventually(lambda: program.heard)
    told = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
    assert len(told) == bool(complaint)
    assert all(complaint in each for each in told)
