"""The whole coordinator over a real broker, with gateways that answer by themselves."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import FLEET, SignedFleet
from fleetfed_testing.small_models import small_model, write_model
from fleetfed_testing.trust_repository import save_online_keys
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.coordinator import runtime
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig, ModelConfig
from fleetfed.cloud_coordinator.coordinator.recovery import catch_up
from fleetfed.cloud_coordinator.coordinator.runtime import Runtime
from fleetfed.cloud_coordinator.coordinator.training.step import ring_of
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.mqtt.connection import BrokerConnection
from fleetfed.shared.mqtt.errors import SubscribeRejectedError
from fleetfed.shared.mqtt.reasons import ReasonCode
from fleetfed.shared.mqtt.session import Session
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.blobs import part_count, unwrap
from fleetfed.shared.wire.chunks import Assembler, split
from fleetfed.shared.wire.envelope import MessageKind, parse_header
from fleetfed.shared.wire.messages import Commit, Manifest, MemberState, Plan, Presence, Receipt, Status
from fleetfed.shared.wire.topics import (
    BlobTopic,
    Broadcast,
    BroadcastTopic,
    MemberKind,
    MemberTopic,
    SiteTopics,
    Verb,
    parse,
)


class LiveGateway:
    """Answers plans with proposals and commits with reveals, over a real connection."""

    def __init__(self, broker: Any, fleet: SignedFleet, name: str, devices: list[str]) -> None:
        self.script = ScriptedGateway(fleet, name, devices)
        self.topics = SiteTopics(FLEET, "_")
        self.verifier: Verifier = fleet.identity(name, Role.GATEWAY, name).verifier()
        self.manifests: list[Manifest] = []
        self.plans: dict[bytes, Plan] = {}
        self.receipts: list[Receipt] = []
        self.node: list[MemberState] = []
        self.problem: str | None = None
        self.statuses: list[Status] = []
        self.chunks: dict[tuple[bytes, int], bytes] = {}
        self._assembler = Assembler(lambda header: None)
        self.session = Session(
            broker.config(name, MemberRole.GATEWAY),
            subscriptions=[
                self.topics.all_down(MemberKind.GATEWAY, name),
                *(self.topics.broadcast(what) for what in Broadcast),
            ],
            on_connect=self._hello,
            on_message=self._message,
        )

    async def say(self, verb: Verb, payload: bytes, *, retain: bool = False) -> None:
        await self.session.publish(self.topics.up(MemberKind.GATEWAY, self.script.name, verb), payload, retain=retain)

    async def fetch(self, manifest: Manifest) -> bytes:
        """The whole file that the manifest names, from the broker."""
        wanted = [self.topics.blob(manifest.full.digest, i) for i in range(part_count(manifest.full))]
        await self.session.subscribe(wanted)
        key = manifest.full.digest[:16]
        await eventually(lambda: sum(digest == key for digest, _ in self.chunks) == len(wanted))
        return unwrap(manifest.full, b"".join(self.chunks[key, i] for i in range(len(wanted))))

    async def _hello(self) -> None:
        await self.say(Verb.STATE, self.script.presence(now=unix_ms()), retain=True)
        await self.say(Verb.DEVICE_COUNT, self.script.device_count(now=unix_ms()), retain=True)
        await self.say(Verb.DEVICES, self.script.listed(now=unix_ms()), retain=True)

    async def _message(self, topic: str, payload: bytes, retained: bool) -> None:
        del retained
        now = unix_ms()
        match parse(topic):
            case BroadcastTopic(what=Broadcast.MODEL):
                self.manifests.append(self.verifier.open(payload, Manifest, kind=MessageKind.MANIFEST, now=now)[0])
            case BroadcastTopic(what=Broadcast.NODE):
                presence = codec.decode(Presence, payload, limit=1000)
                self.node.append(presence.state)
                self.problem = presence.problem
            case BroadcastTopic(what=Broadcast.STATUS):
                self.statuses.append(self.verifier.open(payload, Status, kind=MessageKind.STATUS, now=now)[0])
            case BroadcastTopic(what=Broadcast.PLAN):
                if parse_header(payload).fields.kind is MessageKind.PLAN:
                    await self._propose(payload)
            case BlobTopic(digest=digest, index=index):
                if payload:
                    self.chunks[digest, index] = payload
            case MemberTopic(verb=Verb.COMMIT):
                whole = self._assembler.feed(payload)
                if whole is not None:
                    await self._reveal(whole[0].encode() + bytes(whole[1]))
            case MemberTopic(verb=Verb.RECEIPT):
                self.receipts.append(self.verifier.open(payload, Receipt, kind=MessageKind.RECEIPT, now=now)[0])

    async def _propose(self, payload: bytes) -> None:
        plan, header, _ = self.verifier.open(payload, Plan, kind=MessageKind.PLAN, now=unix_ms())
        self.plans[header.hash] = plan
        updates = self.script.train(plan, header.hash, ring_of(plan, small_model()[1]), seed=plan.round)
        message = self.script.propose(plan, header.hash, [update.message.header.encode() for update in updates])
        for frame in split(message.id, message.encode()):
            await self.say(Verb.PROPOSE, frame)

    async def _reveal(self, payload: bytes) -> None:
        commit, header, _ = self.verifier.open(payload, Commit, kind=MessageKind.COMMIT, now=unix_ms())
        plan = self.plans[commit.plan]
        message = self.script.reveal(plan, ring_of(plan, small_model()[1]), commit, header.hash)
        for frame in split(message.id, message.encode()):
            await self.say(Verb.REVEAL, frame)


def config_of(directory: Path, broker: Any, fleet: SignedFleet, **changes: Any) -> CoordinatorConfig:
    fleet.identity("coordinator", Role.COORDINATOR, "_").save(directory / "identity")
    save_online_keys(directory / "identity")
    connection = broker.config("coordinator", MemberRole.COORDINATOR)
    tls: dict[str, Any] = {"tls": False}
    if connection.tls is not None:
        tls = {"ca": connection.tls.ca, "cert": connection.tls.cert, "key": connection.tls.key}
    values: dict[str, Any] = {
        "identity": directory / "identity",
        "state": directory / "state",
        "broker": Endpoint(host=connection.host, port=connection.port, reconnect_cap=0.1, **tls),
        "model": ModelConfig(file=write_model(directory / "model")),
        "rounds": plain_rounds(rounds=3, start_when=5, weight_cap=50),
        "autostart": True,
    }
    return CoordinatorConfig(**{**values, **changes})


@contextlib.asynccontextmanager
async def running(config: CoordinatorConfig) -> AsyncIterator[Runtime]:
    runtime = Runtime(config)
    task = asyncio.create_task(runtime.run())
    try:
        yield runtime
    finally:
        runtime.stop()
        await task


@contextlib.asynccontextmanager
async def connected(*gateways: LiveGateway) -> AsyncIterator[None]:
    tasks = [asyncio.create_task(gateway.session.run()) for gateway in gateways]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.long
async def test_rounds_over_a_real_broker_publish_versions_and_status(tmp_path: Path, any_broker: Any) -> None:
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    north = LiveGateway(any_broker, fleet, "north", ["a", "b", "c"])
    south = LiveGateway(any_broker, fleet, "south", ["d", "e"])
    config = config_of(tmp_path, any_broker, fleet)
    async with connected(north, south):
        async with running(config):
            await eventually(lambda: any(status.state == "finished" for status in north.statuses))
        await eventually(lambda: MemberState.DISCONNECTED in north.node)
    latest = north.manifests[-1]
    assert latest.version == 4
    assert [row["contributors"] for row in north.statuses[-1].history] == [5] * 4
    assert [receipt.reason for receipt in north.receipts] == [None] * 4
    written = json.loads((tmp_path / "state" / "status.json").read_text())
    assert written["model_sha256"] == latest.sha256.hex()
    assert written["model_version"] == 4
    assert written["wire"]["sent"] > 0


@pytest.mark.long
async def test_run_resumes_after_restart_and_new_gateway_gets_the_model(tmp_path: Path, any_broker: Any) -> None:
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    config = config_of(tmp_path, any_broker, fleet)
    north = LiveGateway(any_broker, fleet, "north", ["a", "b", "c", "d", "e"])
    async with connected(north):
        for _ in range(2):
            async with running(config):
                await eventually(lambda: any(status.state == "finished" for status in north.statuses))
    assert north.manifests[-1].version == 4
    # Mosquitto and the embedded broker were both told everything anew: a broker that forgot has all of it.
    late = LiveGateway(any_broker, fleet, "late", [])
    async with running(config), connected(late):
        await eventually(lambda: late.manifests)
        manifest = late.manifests[-1]
        file = await late.fetch(manifest)
        assert len(file) == manifest.size


@pytest.mark.long
async def test_a_coordinator_without_its_state_continues_from_the_brokers_model(
    tmp_path: Path, any_broker: Any
) -> None:
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    config = config_of(tmp_path, any_broker, fleet)
    north = LiveGateway(any_broker, fleet, "north", ["a", "b", "c", "d", "e"])
    async with connected(north):
        async with running(config):
            await eventually(lambda: any(status.state == "finished" for status in north.statuses))
        shutil.rmtree(config.state)
        latest, seen = north.manifests[-1], len(north.manifests)
        async with running(config):
            await eventually(lambda: north.statuses[-1].version == 5 and north.manifests[-1].version == 5)
    # Although it starts rounds automatically, it has published neither its version 1 nor a plan.
    assert {(each.version, each.sha256) for each in north.manifests[seen:]} == {(5, latest.sha256)}
    assert [each.file for each in north.manifests[-1].releases] == [each.file for each in latest.releases]
    assert sorted(plan.round for plan in north.plans.values()) == [1, 2, 3, 4]
    assert (north.statuses[-1].state, north.statuses[-1].round) == ("paused", 4)


@pytest.mark.long
async def test_a_coordinator_that_the_acl_includes_late_still_continues_from_the_brokers_model(
    tmp_path: Path, mosquitto_broker: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_acl(text: str) -> None:
        broker.acl_file.write_text(text)
        broker.reload()

    async def list_and_announce(self: Runtime) -> None:
        set_acl(everything)
        await announce(self)

    everything, announce = "topic readwrite #\n", Runtime._on_connect
    broker = mosquitto_broker(tls=False, acl=everything)
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    config = config_of(tmp_path, broker, fleet)
    north = LiveGateway(broker, fleet, "north", ["a", "b", "c", "d", "e"])
    async with connected(north):
        async with running(config):
            await eventually(lambda: any(status.state == "finished" for status in north.statuses))
        await eventually(lambda: MemberState.DISCONNECTED in north.node)
        shutil.rmtree(config.state)
        # A new coordinator has no session at the broker.
        config = replace(config, broker=replace(config.broker, client_id_prefix="new-"))
        seen = len(north.manifests)
        set_acl("topic readwrite other/#\n")
        monkeypatch.setattr(Runtime, "_on_connect", list_and_announce)
        async with running(config):
            await eventually(lambda: north.manifests[seen:])
    assert north.manifests[seen].version == 5


@pytest.mark.long
@pytest.mark.parametrize("fault", ["lost connection", "silence", "queued will", "quota"])
async def test_a_coordinator_whose_first_read_of_the_broker_fails_still_continues_from_the_brokers_model(
    tmp_path: Path, embedded_broker: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    has_failed, is_deaf = False, True

    async def fail_until_read_again(self: BrokerConnection, filters: list[str], *, retained: bool) -> None:
        nonlocal has_failed, is_deaf
        if presence_topic in filters and is_deaf:
            has_failed = True
            if fault == "lost connection":
                self.abort("the link broke")
            elif fault == "quota":
                raise SubscribeRejectedError(presence_topic, ReasonCode.QUOTA_EXCEEDED)
        elif has_failed:
            is_deaf = False
        await subscribe(self, filters, retained=retained)

    async def receive_unless_deaf(self: Runtime, topic: str, payload: bytes, retained: bool) -> None:
        if not is_deaf:
            await receive(self, topic, payload, retained)
        elif fault == "queued will" and topic == presence_topic:
            await receive(self, topic, payload, False)

    subscribe, receive = BrokerConnection.subscribe, Runtime._on_message
    broker = embedded_broker(tls=False)
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    config = config_of(tmp_path, broker, fleet)
    north = LiveGateway(broker, fleet, "north", ["a", "b", "c", "d", "e"])
    presence_topic = north.topics.broadcast(Broadcast.NODE)
    async with connected(north):
        async with running(config):
            await eventually(lambda: any(status.state == "finished" for status in north.statuses))
        await eventually(lambda: MemberState.DISCONNECTED in north.node)
        shutil.rmtree(config.state)
        seen = len(north.manifests)
        monkeypatch.setattr(catch_up, "_INITIAL_FETCH_TIMEOUT_SECONDS", 0.2)
        monkeypatch.setattr(BrokerConnection, "subscribe", fail_until_read_again)
        monkeypatch.setattr(Runtime, "_on_message", receive_unless_deaf)
        async with running(config):
            await eventually(lambda: north.manifests[seen:])
    assert north.manifests[seen].version == 5


async def test_coordinator_is_not_ready_until_it_has_read_the_broker(
    tmp_path: Path, embedded_broker: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_late(*arguments: Any) -> None:
        await may_read.wait()
        await read(*arguments)

    read, may_read = catch_up.CatchUp._read_retained, asyncio.Event()
    monkeypatch.setattr(catch_up.CatchUp, "_read_retained", read_late)
    monkeypatch.setattr("fleetfed.shared.wire.readiness.ANNOUNCE_AFTER_MS", 0)
    broker = embedded_broker(tls=False)
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    north = LiveGateway(broker, fleet, "north", [])
    async with connected(north), running(config_of(tmp_path, broker, fleet, autostart=False)) as runtime:
        await eventually(lambda: north.problem == "catching_up")
        assert "waits for a connection to the broker, and its retained messages" in runtime.not_ready_reason()
        may_read.set()
        await eventually(lambda: north.problem == "")
        assert not runtime.not_ready_reason()


async def test_model_is_republished_after_broker_loses_retained_messages(
    tmp_path: Path, embedded_broker: Callable[..., Any]
) -> None:
    broker = embedded_broker(tls=False)
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    config = config_of(tmp_path, broker, fleet, autostart=False)
    async with running(config):
        first = LiveGateway(broker, fleet, "first", [])
        async with connected(first):
            await eventually(lambda: first.manifests)
        await asyncio.to_thread(broker.restart)
        second = LiveGateway(broker, fleet, "second", [])
        async with connected(second):
            await eventually(lambda: second.manifests)
            # The session says again what the broker may have forgotten, and so does the coordinator of one that did.
            assert all(each == first.manifests[0] for each in second.manifests)
            assert len(await second.fetch(second.manifests[0])) == second.manifests[0].size


async def test_invalid_config_or_corrupt_database_fails_at_startup(tmp_path: Path) -> None:
    class Nowhere:
        def config(self, name: str, role: MemberRole) -> Any:
            from fleetfed.shared.mqtt.config import ConnectionConfig

            return ConnectionConfig(host="localhost", port=1, client_id=name)

    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    missing = config_of(tmp_path, Nowhere(), fleet, model=ModelConfig(file=tmp_path / "none.tflite"))
    with pytest.raises(ConfigError, match=r"none\.tflite: No such file"):
        Runtime(missing)
    (tmp_path / "state" / "coordinator.db").write_bytes(b"noise" * 1000)
    with pytest.raises(StorageError, match="database"):
        Runtime(config_of(tmp_path, Nowhere(), fleet))


@pytest.mark.long
async def test_stop_at_any_point_of_startup_does_not_hang(tmp_path: Path, embedded_broker: Callable[..., Any]) -> None:
    config = config_of(tmp_path, embedded_broker(tls=False), SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True))
    for moment in range(25):
        async with asyncio.timeout(PATIENCE), running(config):
            await asyncio.sleep(0.0015 * moment)


async def test_clock_before_own_certificate_validity_is_reported(
    tmp_path: Path,
    embedded_broker: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(runtime, "unix_ms", lambda: 1_000_000_000_000)
    config = config_of(tmp_path, embedded_broker(tls=False), SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True))
    async with running(config):
        status = config.state / "status.json"
        await eventually(status.exists)
        assert "clock was never set (it reads 2001-09-09" in json.loads(status.read_bytes())["clock"]
        assert caplog.text.count("clock was never set") == 1


@pytest.mark.long
def test_coordinator_import_loads_no_tensorflow_or_cli_libraries() -> None:
    program = (
        "import sys, fleetfed.cloud_coordinator.coordinator.runtime; "
        "print([m for m in ('tensorflow', 'keras', 'click', 'rich', 'ai_edge_litert') if m in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
