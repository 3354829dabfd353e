"""A real coordinator without a broker; the packets that it sends are recorded."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig, ModelConfig
from fleetfed.cloud_coordinator.coordinator.control.factory import command_handler
from fleetfed.cloud_coordinator.coordinator.control.uploads import Uploads
from fleetfed.cloud_coordinator.coordinator.publishing.outbox import Outgoing
from fleetfed.cloud_coordinator.coordinator.service import Coordinator
from fleetfed.cloud_coordinator.coordinator.settings.aggregation import PlainConfig, SecureConfig
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig, SelectionConfig
from fleetfed.cloud_coordinator.coordinator.shared_state import SharedState
from fleetfed.cloud_coordinator.coordinator.storage.objectstore import ObjectStore
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.training.step import ring_of
from fleetfed.sdk.settings import nest
from fleetfed.shared.aggregate.accumulator import Ring
from fleetfed.shared.control.commands import OPERATIONS, ModelFile, UploadPart
from fleetfed.shared.control.states import State
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.envelope import Digest, MessageKind, SignedHeader, parse_header
from fleetfed.shared.wire.messages import (
    Commit,
    Manifest,
    Mode,
    Plan,
    Receipt,
    Request,
    Response,
    RoundEnd,
)
from fleetfed.shared.wire.quarantine import quarantined_by
from fleetfed.shared.wire.topics import Broadcast, MemberKind, SiteTopics, Verb
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import T0, SignedFleet, opened, whole_messages
from fleetfed_testing.small_models import small_model, write_model
from fleetfed_testing.trust_repository import save_online_keys

T = TypeVar("T")


class Clock:
    """Time that stands still until it is moved."""

    def __init__(self) -> None:
        self.now = T0

    def __call__(self) -> int:
        return self.now


@dataclass
class Sent:
    """What the coordinator sent."""

    packets: list[tuple[str, bytes, bool]] = field(default_factory=list)
    retained: dict[str, bytes] = field(default_factory=dict)

    def take(self, packet: Outgoing) -> None:
        """Be the transport."""
        payload = packet.payload if isinstance(packet.payload, bytes) else packet.payload()
        self.packets.append((packet.topic, payload, packet.retain))
        if packet.retain:
            self.retained.pop(packet.topic, None)
            if payload:
                self.retained[packet.topic] = payload
        if packet.done is not None:
            packet.done()

    def on(self, topic: str) -> list[bytes]:
        """Payloads on one topic, oldest first."""
        return [payload for name, payload, _ in self.packets if name == topic]


def plain_rounds(**settings: Any) -> RoundConfig:
    """Return settings for plain rounds, unless ``mode`` is given: most tests use too few devices for a cohort."""
    return round_config(**{"mode": Mode.PLAIN, **settings})


def round_config(*, mode: str = Mode.SECURE, **settings: Any) -> RoundConfig:
    """Return round settings, with those of ``selection`` and ``aggregation`` given as keyword arguments."""
    built = {"training": settings.pop("training")} if "training" in settings else {}
    table, kind = nest(settings) | built, SecureConfig if mode == Mode.SECURE else PlainConfig
    selection, aggregation = SelectionConfig(**table.pop("selection", {})), kind(**table.pop("aggregation", {}))
    return RoundConfig(selection=selection, aggregation=aggregation, **table)


def with_cohort(cohort: int, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return keyword arguments for rounds, with this default for ``minimum_cohort`` unless the rounds are plain."""
    return {**settings} if settings.get("mode") == Mode.PLAIN else {"minimum_cohort": cohort, **settings}


class World:
    """One coordinator, its disk, and what it sent; `restart` is a crash and a new start on the same disk."""

    def __init__(
        self,
        directory: Path,
        *,
        fleet: SignedFleet | None = None,
        store: type[CoordinatorStore] = CoordinatorStore,
        blobs: type[BlobStore] = BlobStore,
        autostart: bool = True,
        start: bool = True,
        rounds: RoundConfig | None = None,
        **settings: Any,
    ) -> None:
        self.directory = directory
        self.fleet = fleet or SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
        self.clock = Clock()
        self.sent = Sent()
        self.topics = SiteTopics(self.fleet.name, "_")
        model = None if settings.pop("no_model", False) else ModelConfig(file=write_model(directory / "model"))
        self.config = CoordinatorConfig(
            identity=directory / "identity",
            state=directory / "state",
            broker=Endpoint(host="localhost", tls=False),
            rounds=rounds or plain_rounds(weight_cap=50),
            autostart=autostart,
            model=model,
            **settings,
        )
        self.identity = self.fleet.identity("coordinator", Role.COORDINATOR, "_")
        save_online_keys(self.config.identity)
        self._store, self._blobs = store, blobs
        self._signer = self.fleet.signer("coordinator", Role.COORDINATOR, "_")
        self._open = self._busy = False
        if start:
            self.open()

    def open(self) -> None:
        """Start the coordinator on the disk as it is."""
        root, url = self.directory / "state" / "blobs", self.config.storage.blobs
        blobs = ObjectStore(root, url) if url else self._blobs(root)
        self.store = self._store(self.config.database_url, blobs)
        try:
            self.coordinator = Coordinator(
                self.config,
                SharedState(
                    self.config, identity=self.identity, store=self.store, clock=self.clock, send=self.sent.take
                ),
                store=self.store,
                blobs=blobs,
                clock=self.clock,
                signer=self._signer,
                randomness=self.fleet.randomness,
                send=self.sent.take,
            )
            self.inbox = self.coordinator.make_receiver(command_handler(self.coordinator).request)
            self.coordinator.start()
            self.coordinator.shared.publish()
            self.coordinator.publisher.publish_all()
            self.coordinator.status.publish()
            self._open = True
        except BaseException:
            self.store.close()
            raise

    async def close(self) -> None:
        """Stop as a crash does: nothing more is written."""
        if self._open:
            self._open = False
            await self.coordinator.background.idle()
            self.store.close()

    async def restart(self) -> None:
        """Crash and start again."""
        await self.close()
        self.open()

    def site_of(self, header: SignedHeader) -> str:
        """The site of whoever signed a header."""
        return self.coordinator.context.verifier.certificate(header.certificate, now=self.clock.now).site

    # --- What gateways do ---------------------------------------------------------------------------------------------

    async def hear(self, gateway: str, verb: Verb, payload: bytes) -> None:
        """A packet of a gateway arrives."""
        await self.inbox.message(self.topics.up(MemberKind.GATEWAY, gateway, verb), payload)
        await self.settle()

    async def deliver(self, gateway: str, verb: Verb, message: SignedMessage) -> None:
        """A signed message of a gateway arrives, in chunks."""
        for frame in split(message.id, message.encode()):
            await self.hear(gateway, verb, frame)

    async def join(self, *gateways: ScriptedGateway) -> None:
        """Gateways come up with their devices; time passes until the coordinator stops waiting for more of them."""
        for gateway in gateways:
            await self.hear(gateway.name, Verb.STATE, gateway.presence())
        for gateway in gateways:
            await self.hear(gateway.name, Verb.DEVICE_COUNT, gateway.device_count(now=self.clock.now))
            await self.hear(gateway.name, Verb.DEVICES, gateway.listed(now=self.clock.now))
        await self.pass_time(1_000)

    async def pass_time(self, milliseconds: int) -> None:
        """Time passes; timers fire."""
        end = self.clock.now + milliseconds
        while (at := self.coordinator.next_deadline()) is not None and at <= end:
            self.clock.now = max(self.clock.now, at)
            self.coordinator.timer()
            await self.settle()
        self.clock.now = end

    @asynccontextmanager
    async def busy_workers(self) -> AsyncIterator[None]:
        """Inside the block, the tasks of the open round wait for their turn."""
        assert self.coordinator.active.updates is not None
        async with self.coordinator.active.updates.workers._thread_lock:
            self._busy = True
            yield
            self._busy = False
        await self.settle()

    async def settle(self) -> None:
        """The work in progress ends, unless the workers are busy; whatever failed is raised."""
        await (asyncio.sleep(0) if self._busy else self.coordinator.background.idle())
        failed = self.coordinator.background.failed
        if failed is not None and failed.done():
            failed.result()

    # --- What gateways hear -------------------------------------------------------------------------------------------

    def opened(self, cls: type[T], message: bytes) -> tuple[T, SignedHeader]:
        """A message of the coordinator, its body decoded."""
        return opened(message, cls), parse_header(message)

    def plan(self) -> tuple[Plan, Digest, Ring]:
        """The plan that is published now."""
        plan, header = self.opened(Plan, self.sent.retained[self.topics.broadcast(Broadcast.PLAN)])
        return plan, header.hash, ring_of(plan, small_model()[1])

    def quarantined(self) -> frozenset[str]:
        """The devices that the published plan leaves out."""
        return quarantined_by(self.plan()[0], self.sent.retained.get(self.topics.broadcast(Broadcast.QUARANTINE), b""))

    def end(self) -> RoundEnd:
        """The last round end that was published."""
        topic = self.topics.broadcast(Broadcast.PLAN)
        for sent, payload, _ in reversed(self.sent.packets):
            if sent == topic and parse_header(payload).fields.kind is MessageKind.ROUND_END:
                return self.opened(RoundEnd, payload)[0]
        raise AssertionError("no round has ended")

    def manifest(self) -> Manifest:
        """The manifest that is published now."""
        return self.opened(Manifest, self.sent.retained[self.topics.broadcast(Broadcast.MODEL)])[0]

    def commits(self, gateway: str) -> list[tuple[Commit, Digest, bytes]]:
        """All commits that a gateway was sent."""
        frames = self.sent.on(self.topics.down(MemberKind.GATEWAY, gateway, Verb.COMMIT))
        return [(opened(raw, Commit), header.hash, raw) for header, raw in whole_messages(frames)]

    def receipts(self, gateway: str) -> list[Receipt]:
        """All receipts that a gateway was sent."""
        wanted = self.topics.down(MemberKind.GATEWAY, gateway, Verb.RECEIPT)
        return [opened(raw, Receipt) for raw in self.sent.on(wanted)]

    # --- Whole rounds -------------------------------------------------------------------------------------------------

    async def run_round(self, *gateways: ScriptedGateway, seed: int = 0, then_compare: bool = True) -> None:
        """All gateways propose, then reveal. After a run's last round, they also compare its version if asked to."""
        plan, plan_hash, ring = self.plan()
        for gateway in gateways:
            updates = gateway.train(plan, plan_hash, ring, seed=seed)
            headers = [update.message.header.encode() for update in updates]
            proposal = gateway.propose(plan, plan_hash, headers)
            await self.deliver(gateway.name, Verb.PROPOSE, proposal)
        for gateway in gateways:
            commit, commit_hash, _ = self.commits(gateway.name)[-1]
            await self.deliver(gateway.name, Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
        request = self.coordinator.machine.run.measurement
        if then_compare and plan.trains and request is not None and request.watch:
            await self.pass_time(250)
            if self.state() is State.COLLECTING:
                await self.run_round(*gateways, seed=seed)

    # --- Operators ----------------------------------------------------------------------------------------------------

    def state(self) -> State:
        """What the coordinator does; a method, as type checkers expect that an attribute keeps its value."""
        return self.coordinator.machine.state

    async def ask(self, command: str, *, lifetime: int = 60_000, **arguments: Any) -> Response:
        """An operator asks; returns the answer."""
        signer = self.fleet.signer("op", Role.OPERATOR, "_")
        body = Request(command=command, arguments=arguments)
        message = signer.sign(MessageKind.REQUEST, body, now=self.clock.now, lifetime=lifetime)
        response = await self.ask_again(message)
        if not response.error:
            decoded = OPERATIONS[command].from_arguments(arguments).reply(response.result)
            assert to_table(decoded) == response.result, "a client must be able to decode every reply without loss"
        return response

    def upload(self, file: Path) -> str:
        """Upload a model with the card and the patch in its directory, unchecked; return the upload's hash."""
        paths = {"model": file, "card": file.with_suffix(".card"), "patch": file.with_suffix(".patch")}
        files = {name: path.read_bytes() for name, path in paths.items() if path.exists()}
        # As commands, the parts would exceed the operator's rate, because the clock stands still.
        for name, data in files.items():
            part = UploadPart(name=ModelFile(name), size=len(data), offset=0, data=data)
            Uploads(self.config.state, "op").write(part)
        return hashlib.sha256(b"".join(files.values())).hexdigest()

    async def publish(self, file: Path) -> Response:
        """An operator uploads and publishes a model; returns the answer."""
        return await self.ask("model.publish", upload=self.upload(file))

    async def ask_again(self, message: SignedMessage, operator: str = "op") -> Response:
        """The same request once more."""
        await self.inbox.message(self.topics.up(MemberKind.OPERATOR, operator, Verb.REQUEST), message.encode())
        await self.settle()
        topic = self.topics.down(MemberKind.OPERATOR, operator, Verb.RESPONSE)
        return opened(self.sent.on(topic)[-1], Response)


def facts(world: World) -> Any:
    """All that a rejected message must not change."""
    round_ = world.coordinator.machine.round
    exchanges = () if round_ is None else tuple(sorted((g, replace(e)) for g, e in round_.exchanges.items()))
    store = world.store
    return (
        world.coordinator.machine.state,
        exchanges,
        () if round_ is None else tuple(sorted(round_.gateway_by_device.items())),
        store.rounds(limit=10),
        store.versions(limit=10),
        [store.exchanges(record.number) for record in store.rounds(limit=10)],
    )
