"""What is to be retained is kept up: over lost connections, restarted brokers and rejections."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from fleetfed_testing.brokers import Mosquitto, RunningBroker
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.waiting import eventually
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.errors import StorageError
from fleetfed.shared.mqtt import retained
from fleetfed.shared.mqtt.errors import PublishRejectedError, SessionLostError
from fleetfed.shared.mqtt.retained import BROKER_SAVE_SECONDS, RetainedMessages
from fleetfed.shared.wire.topics import SiteTopics


def chunk(index: int) -> str:
    return SiteTopics("acme", "north").blob(bytes(32), index)


class Broker:
    """Retains what reaches it; ``up`` is whether anything does."""

    def __init__(self) -> None:
        self.up = True
        self.rejects: set[str] = set()
        self.heard: list[tuple[str, bytes]] = []
        self.kept: dict[str, bytes] = {}
        self.now = 0.0

    async def publish(self, topic: str, payload: bytes, /, *, retain: bool) -> None:
        assert retain
        if not self.up:
            raise SessionLostError("not connected")
        if topic in self.rejects:
            raise PublishRejectedError(topic, 0x87)
        self.heard.append((topic, payload))
        self.kept[topic] = payload
        if not payload:
            del self.kept[topic]


async def rest() -> None:
    """Let everything happen that waits for nothing."""
    for _ in range(50):
        await asyncio.sleep(0)


@contextlib.asynccontextmanager
async def client(broker: Broker) -> AsyncIterator[RetainedMessages]:
    """A client's retained messages, connected."""
    messages = RetainedMessages(broker.publish, clock=lambda: broker.now)
    task = asyncio.create_task(messages.run())
    messages.connected()
    try:
        yield messages
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_retained_message_set_while_offline_is_published_on_reconnect() -> None:
    broker = Broker()
    async with client(broker) as messages:
        broker.up = False
        messages.lost()
        messages.put("plan", b"6")
        messages.put("plan", b"7")
        messages.put("revoked", b"d-1")
        await rest()
        assert not broker.heard
        broker.up = True
        messages.connected()
        await messages.wait_published()
        assert broker.heard == [("plan", b"7"), ("revoked", b"d-1")]


async def test_unacknowledged_retained_message_is_republished_on_reconnect() -> None:
    broker = Broker()
    async with client(broker) as messages:
        broker.up = False
        messages.put("plan", b"7")
        await rest()
        messages.lost()
        broker.up = True
        messages.connected()
        await messages.wait_published()
        assert broker.kept == {"plan": b"7"}


async def test_lost_connection_republishes_everything_but_old_chunks() -> None:
    broker = Broker()
    async with client(broker) as messages:
        messages.put("trust", b"1")
        messages.put("removed", b"")
        # The messages of several tasks are bundled by a function, as chunks are read by one.
        messages.put("devices", lambda: b"bundle")
        messages.put(chunk(0), lambda: b"old")
        await messages.wait_published()
        broker.now += BROKER_SAVE_SECONDS + 1
        messages.put(chunk(1), lambda: b"recent")
        await messages.wait_published()
        messages.lost()
        broker.heard.clear()
        messages.connected()
        await messages.wait_published()
        assert broker.heard == [("trust", b"1"), ("removed", b""), ("devices", b"bundle"), (chunk(1), b"recent")]


async def test_all_retained_messages_are_republished_after_session_loss() -> None:
    broker = Broker()
    async with client(broker) as messages:
        messages.put(chunk(0), lambda: b"large")
        messages.put("plan", b"7")
        await messages.wait_published()
        broker.now += BROKER_SAVE_SECONDS + 1
        messages.lost()
        broker.heard.clear()
        messages.assume_all_lost()
        # A connection that is gone before anything was published changes nothing about that.
        messages.lost()
        messages.connected()
        await messages.wait_published()
        assert broker.heard == [("plan", b"7"), (chunk(0), b"large")]


async def test_retained_message_on_the_will_topic_is_not_republished() -> None:
    broker = Broker()
    async with client(broker) as messages:
        messages.put("state", b"ready since 1")
        await messages.wait_published()
        messages.lost(will="state")
        broker.heard.clear()
        messages.connected()
        await rest()
        assert not broker.heard


async def test_rejected_retained_message_is_retried_without_blocking_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retained, "REJECTED_RETRY_SECONDS", 0.0)
    broker = Broker()
    broker.rejects.add("plan")
    async with client(broker) as messages:
        messages.put("plan", b"7")
        messages.put("trust", b"1")
        await rest()
        assert broker.kept == {"trust": b"1"}
        broker.rejects.clear()
        await eventually(lambda: broker.kept == {"plan": b"7", "trust": b"1"})


async def test_rejected_retained_message_is_logged_once_across_reconnects(
    caplog: pytest.LogCaptureFixture,
) -> None:
    broker = Broker()
    broker.rejects.add("state")
    async with client(broker) as messages:
        for _ in range(3):
            messages.put("state", b"ready")
            await rest()
            messages.lost(will="state")
            messages.connected()
    assert caplog.text.count("state: rejected with reason code 0x87") == 1


async def test_urgent_retained_message_is_published_before_deferred_ones() -> None:
    broker = Broker()
    async with client(broker) as messages:
        for index in range(100):
            messages.put(f"blob/{index}", b"x", later=True)
        messages.put("plan", b"7")
        await messages.wait_published()
        assert broker.heard.index(("plan", b"7")) <= 8


async def test_presence_that_is_built_late_is_published_before_the_chunks_after_a_loss() -> None:
    broker = Broker()
    async with client(broker) as messages:
        messages.lost(will="state")
        for index in range(100):
            messages.put(f"blob/{index}", lambda: b"x")
        messages.put("state", lambda: b"ready")
        messages.connected(will="state")
        await messages.wait_published()
        assert broker.heard[0] == ("state", b"ready")


async def test_missing_payload_does_not_block_other_retained_messages() -> None:
    def gone() -> bytes:
        raise StorageError("removed")

    broker = Broker()
    async with client(broker) as messages:
        messages.put("blob/0", gone)
        messages.put("plan", b"7")
        await messages.wait_published()
        assert broker.kept == {"plan": b"7"}


async def test_cleared_topics_are_evicted_after_the_broker_persistence_interval() -> None:
    broker = Broker()
    async with client(broker) as messages:
        for number in range(100):
            broker.now += 1
            messages.put(chunk(number), b"")
            await messages.wait_published()
        assert len(messages._messages) <= BROKER_SAVE_SECONDS + 2


async def test_done_callback_runs_once_for_a_republished_message() -> None:
    broker, done = Broker(), []
    async with client(broker) as messages:
        messages.put("a", b"", done=lambda: done.append("cleared"))
        await rest()
        messages.lost()
        messages.connected()
        await rest()
        assert broker.heard == [("a", b""), ("a", b"")]
        assert done == ["cleared"]


async def test_done_callback_is_skipped_for_a_superseded_message() -> None:
    broker, done = Broker(), []
    async with client(broker) as messages:
        messages.put("a", b"", done=lambda: done.append("superseded"))
        messages.put("a", b"1", done=lambda: done.append("counts"))
        await messages.wait_published()
        assert done == ["counts"]


_STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.sampled_from("abc"), st.integers(0, 3)),
        st.tuples(st.sampled_from(["break", "connect", "crash", "lose", "rest", "wait", "save"])),
    ),
    max_size=40,
)


@pytest.mark.long
@given(_STEPS)
def test_broker_converges_to_the_latest_retained_messages_after_any_failures(steps: list[tuple[object, ...]]) -> None:
    async def run() -> None:
        broker, wanted, saved = Broker(), dict[str, bytes](), dict[str, bytes]()
        async with client(broker) as messages:
            for step in steps:
                match step:
                    case ("put", str(topic), int(size)):
                        wanted[topic] = bytes(size)
                        messages.put(topic, wanted[topic])
                    case ("wait",):
                        await rest()
                        broker.now += BROKER_SAVE_SECONDS + 1
                    case ("save",):
                        saved = dict(broker.kept)
                    case ("rest",):
                        await rest()
                    case ("connect",):
                        broker.up = True
                        messages.connected()
                    case (how,):
                        broker.up = False
                        messages.lost()
                        if how == "crash":
                            # It is back as it was when it last wrote.
                            broker.kept = dict(saved)
                        elif how == "lose":
                            # The client is not told, as after a lost CONNACK.
                            broker.kept, saved = {}, {}
            broker.up = True
            messages.connected()
            await messages.wait_published()
            assert broker.kept == {topic: payload for topic, payload in wanted.items() if payload}

    asyncio.run(run())


@pytest.mark.long
@pytest.mark.needs("mosquitto")
async def test_retained_messages_are_republished_after_a_broker_crash(
    mosquitto_broker: Callable[..., Mosquitto], peer: MakePeer, tmp_path: Path
) -> None:
    never = f"persistence true\npersistence_location {tmp_path}/\nautosave_on_changes false\nautosave_interval 3600"
    broker = mosquitto_broker(extra=never)
    one = await peer(broker.config("d-1"))
    one.session.retain("plan", b"seven")
    listener = await peer(broker.config("d-2"), "plan")
    await listener.until(lambda: listener.payloads)
    broker.kill()
    broker.start()
    await one.until(lambda: len(one.connects) == 2)
    late = await peer(broker.config("d-3"), "plan")
    await late.until(lambda: late.payloads == [b"seven"])


@pytest.mark.long
async def test_message_retained_during_broker_outage_is_published_after_restart(
    mosquitto_broker: Callable[..., RunningBroker], peer: MakePeer
) -> None:
    broker = mosquitto_broker(durable=True)
    one = await peer(broker.config("d-1"))
    broker.stop()
    await one.until(lambda: one.losses)
    one.session.retain("plan", b"seven")
    broker.start()
    late = await peer(broker.config("d-2"), "plan", connected=False)
    await late.until(lambda: late.payloads == [b"seven"])
