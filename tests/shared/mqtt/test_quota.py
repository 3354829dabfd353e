from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.managed_broker import SERVICES, Enforced, ManagedBroker
from fleetfed_testing.mqtt.packets import PacketType
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.waiting import eventually

from fleetfed.shared.mqtt import quota, reconnect
from fleetfed.shared.mqtt.config import ConnectionConfig, Endpoint
from fleetfed.shared.mqtt.errors import QUOTA_CODES, MessageTooLargeError, PublishRejectedError
from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.mqtt.probe import probe
from fleetfed.shared.mqtt.profiles import Profile

pytestmark = pytest.mark.needs("mosquitto")

WILL = WillMessage(topic="state", payload=b"lost", qos=1, retain=True)


@pytest.fixture
def broker(managed_broker: ManagedBroker) -> ManagedBroker:
    managed_broker.listen()
    return managed_broker


@pytest.fixture
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "MAX_RETRY_PAUSE_SECONDS", 0.02)
    monkeypatch.setattr(quota, "_MAX_TOO_LARGE_PAUSE_SECONDS", 0.02)


def config(broker: ManagedBroker, name: str = "a", profile: Profile = Profile.NONE) -> ConnectionConfig:
    endpoint = Endpoint(host="127.0.0.1", port=broker.port, tls=False, profile=profile, reconnect_cap=3600)
    return endpoint.connection(client_id=name, identity=Path())


@pytest.mark.slow
@pytest.mark.parametrize("paced", [True, False])
@pytest.mark.parametrize(
    ("name", "exceeded"),
    [
        ("aws-iot", {"bandwidth", "retained per topic"}),
        ("azure-event-grid", {"subscribes"}),
        ("emqx", {"publishes"}),
    ],
)
async def test_a_burst_exceeds_the_rates_unless_the_profile_paces_it(
    broker: ManagedBroker, peer: MakePeer, name: str, exceeded: set[str], paced: bool
) -> None:
    broker.enforced = SERVICES[name]
    session = (await peer(config(broker, profile=Profile(name) if paced else Profile.NONE))).session
    await asyncio.gather(
        *(session.publish("t", bytes(60_000)) for _ in range(12)),
        *(session.publish("kept", bytes([number]), retain=True) for number in range(3)),
        *(session.subscribe([f"f/{number}"]) for number in range(8)),
    )
    assert set(broker.rejected) == (set() if paced else exceeded)


@pytest.mark.long
async def test_idle_and_probing_connections_stay_alive_where_unsubscribe_does_not_count(
    broker: ManagedBroker, peer: MakePeer
) -> None:
    broker.enforced = SERVICES["aws-iot"]
    idle, probing = [await peer(replace(config(broker, name), keepalive=2), "news") for name in ("idle", "probing")]
    await idle.session.publish("news", bytes(1000))
    while broker.packets[PacketType.PINGREQ] < 4 and not broker.rejected:
        await probe(probing.session)
        await asyncio.sleep(0.2)
    assert (broker.rejected, idle.losses, probing.losses) == ({}, [], [])


@pytest.mark.long
async def test_message_above_the_profile_size_limit_is_not_sent(broker: ManagedBroker, peer: MakePeer) -> None:
    broker.enforced = SERVICES["azure-event-grid"]
    session = (await peer(config(broker, profile=Profile.AZURE_EVENT_GRID))).session
    await session.publish("t", bytes(70_000))
    with pytest.raises(MessageTooLargeError, match="70000 bytes, but profile azure-event-grid allows 64000"):
        await session.publish("t", bytes(70_000), retain=True)
    session.retain("kept", bytes(70_000))
    await eventually(lambda: "kept: not sent" in session.quota.status())
    assert not broker.rejected


@pytest.mark.long_cases
@pytest.mark.usefixtures("short_pauses")
@pytest.mark.parametrize("code", QUOTA_CODES)
@pytest.mark.parametrize("retained", [False, True])
async def test_publish_rejected_by_quota_is_reported_and_retried(
    broker: ManagedBroker, peer: MakePeer, caplog: pytest.LogCaptureFixture, code: int, retained: bool
) -> None:
    sender, receiver = await peer(config(broker)), await peer(config(broker, "b"), "t")
    broker.reject_publishes = [code, code]
    if retained:
        sender.session.retain("t", b"x")
    else:
        await sender.session.publish("t", b"x")
    await receiver.until(lambda: receiver.payloads == [b"x"])
    assert sender.session.quota.status().startswith("2 rejected")
    for text in (sender.session.quota.status(), caplog.text):
        assert QUOTA_CODES[code] in text
        assert "[broker] profile" in text
    assert "access list" not in caplog.text
    assert not sender.losses


@pytest.mark.long
@pytest.mark.usefixtures("short_pauses")
async def test_a_rejected_retained_message_does_not_replace_a_newer_one(broker: ManagedBroker, peer: MakePeer) -> None:
    session = (await peer(config(broker))).session
    broker.reject_publishes = [0x97]
    await asyncio.gather(session.publish("t", b"old", retain=True), session.publish("t", b"new", retain=True))
    receiver = await peer(config(broker, "b"), "t")
    await receiver.until(lambda: receiver.payloads)
    assert receiver.payloads == [b"new"]


@pytest.mark.long_cases
@pytest.mark.parametrize("code", [0x80, 0x83, 0x99])
async def test_rejected_first_presence_ends_the_connection_and_the_next_one_reads_the_state(
    broker: ManagedBroker, peer: MakePeer, caplog: pytest.LogCaptureFixture, code: int
) -> None:
    await (await peer(config(broker, "b"))).session.publish("plan", b"7", retain=True)
    broker.reject_publishes = [code] * 5
    one = await peer(replace(config(broker), reconnect_cap=0.01), "plan", will=WILL, presence=b"ready", connected=False)
    await one.until(lambda: one.payloads == [b"7"])
    assert (len(one.losses), one.session.trouble.cause) == (5, "")
    assert caplog.text.count(f"rejected the presence of a (reason code 0x{code:02x})") == 1
    assert "another process" not in caplog.text

    # This connection has read its state, so it lasts.
    broker.reject_publishes = [code]
    with pytest.raises(PublishRejectedError):
        await one.session.publish("state", b"busy", retain=True)
    await one.session.publish("state", b"busy", retain=True)
    assert (len(one.losses), one.session.trouble.cause) == (5, "")


@pytest.mark.long
@pytest.mark.usefixtures("short_pauses")
async def test_first_presence_over_a_quota_is_retried_on_its_connection_and_is_trouble_until_then(
    broker: ManagedBroker, peer: MakePeer
) -> None:
    await (await peer(config(broker, "b"))).session.publish("plan", b"7", retain=True)
    broker.reject_publishes = [0x97] * 100_000
    one = await peer(config(broker), "plan", will=WILL, presence=b"ready")
    await eventually(lambda: broker.rejected["on demand"] > 2)
    assert "rejected the presence of a (quota exceeded)" in one.session.trouble.cause
    broker.reject_publishes = []
    await one.until(lambda: one.payloads == [b"7"])
    assert (one.losses, one.session.trouble.cause) == ([], "")


@pytest.mark.long
@pytest.mark.usefixtures("short_pauses")
async def test_first_presence_over_a_quota_that_is_not_retried_ends_the_connection(
    broker: ManagedBroker, peer: MakePeer
) -> None:
    one = await peer(config(broker), will=WILL)
    broker.reject_publishes = [0x97] * quota.MAX_REQUEST_ATTEMPTS
    with pytest.raises(PublishRejectedError):
        await one.session.publish("state", b"ready")
    await one.until(lambda: one.losses)


@pytest.mark.long
async def test_retry_queue_for_rejected_publishes_is_bounded(broker: ManagedBroker, peer: MakePeer) -> None:
    session = (await peer(config(broker))).session
    broker.reject_publishes = [0x97] * 33
    calls = [asyncio.create_task(session.publish("t", b"x")) for _ in range(33)]
    with pytest.raises(PublishRejectedError):
        await calls.pop()
    for call in calls:
        call.cancel()


@pytest.mark.long_cases
@pytest.mark.parametrize("code", QUOTA_CODES)
async def test_quota_refusal_or_disconnect_is_reported_and_retried_promptly(
    broker: ManagedBroker, peer: MakePeer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, code: int
) -> None:
    # As after a long outage: any other failure would now wait for up to an hour.
    monkeypatch.setattr(reconnect.Backoff, "bound", 3600.0)
    monkeypatch.setattr("fleetfed.shared.mqtt.session.MAX_RETRY_PAUSE_SECONDS", 0.02)
    broker.refuse_connects = [code]
    one = await peer(config(broker))
    assert QUOTA_CODES[code] in one.session.quota.status().lower()
    for count in range(2, 7):
        broker.disconnect("a", code)
        await one.until(lambda count=count: len(one.connects) == count)
    assert f"disconnected: {QUOTA_CODES[code]}" in one.session.quota.status().lower()
    assert "another process" not in caplog.text


@pytest.mark.usefixtures("short_pauses")
async def test_exceeded_subscription_quota_is_reported_and_retried(broker: ManagedBroker, peer: MakePeer) -> None:
    broker.enforced = Enforced(subscriptions=1)
    one = await peer(config(broker), "x", "y", connected=False)
    await eventually(lambda: "quota exceeded" in one.session.trouble.cause)
    broker.enforced = Enforced()
    await one.until(lambda: one.connects)


@pytest.mark.long
@pytest.mark.usefixtures("short_pauses")
async def test_stale_subscriptions_of_a_crashed_process_are_removed(broker: ManagedBroker, peer: MakePeer) -> None:
    broker.enforced = Enforced(subscriptions=2)
    await (await peer(config(broker), "plan", "chunk/1")).stop()
    one = await peer(config(broker), "plan")
    await asyncio.gather(one.session.subscribe(["chunk/2"]), return_exceptions=True)
    await eventually(lambda: broker.subscriptions["a"] == {"plan", "chunk/2"})
