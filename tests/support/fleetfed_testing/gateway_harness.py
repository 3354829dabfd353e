"""A gateway without brokers: with real machines, journal, receiver and threads; published messages are recorded."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from fleetfed.gateway import events as ev
from fleetfed.gateway.engine.executor import InstructionExecutor
from fleetfed.gateway.engine.receiver import GatewayReceiver
from fleetfed.gateway.engine.work_queues import JournalWriter, WorkQueue
from fleetfed.gateway.machine.round_state import GatewayContext, RoundMachine
from fleetfed.gateway.machine.state_machine import GatewayMachine
from fleetfed.gateway.publishing.bulletin import BulletinPublisher
from fleetfed.gateway.publishing.coordinator_recovery import HeldMessages
from fleetfed.gateway.publishing.relay import Relay
from fleetfed.gateway.storage.journal import Journal
from fleetfed.shared.machine import TimerFired
from fleetfed.shared.monitoring.counters import Counters
from fleetfed.shared.mqtt.retained import Payload
from fleetfed.shared.round_scheme import derive_scheme
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.envelope import SignedHeader
from fleetfed.shared.wire.masking import Cosign
from fleetfed.shared.wire.messages import MemberState, Plan, Presence, Proposal, Receipt, Reveal
from fleetfed.shared.wire.topics import Broadcast, MemberKind, SiteTopics, Verb
from fleetfed_testing.signed_fleet import SignedFleet, opened, whole_messages

T = TypeVar("T")


class RecordingConnection:
    """A connection that records what is published."""

    def __init__(self) -> None:
        self.sent: list[tuple[str, bytes, bool]] = []

    async def publish(self, topic: str, payload: bytes, *, qos: int = 1) -> None:
        self.sent.append((topic, payload, False))

    def retain(
        self, topic: str, payload: Payload, *, later: bool = False, done: Callable[[], None] | None = None
    ) -> None:
        self.sent.append((topic, payload if isinstance(payload, bytes) else payload(), True))
        if done is not None:
            done()

    async def subscribe(self, filters: list[str]) -> None:
        pass

    async def unsubscribe(self, filters: list[str]) -> None:
        pass

    def on(self, topic: str) -> list[bytes]:
        """Payloads on one topic, oldest first."""
        return [payload for name, payload, _ in self.sent if name == topic]


class GatewayHarness:
    """A gateway for tests; `crash` and `start` are a kill -9 and a restart on the same disk."""

    def __init__(
        self, fleet: SignedFleet, state: Path, *, name: str = "g-north", site: str = "north", upstream: str = "_"
    ) -> None:
        self.fleet = fleet
        self.state = state
        self.name = name
        self.site = SiteTopics(fleet.name, site)
        self.upstream = SiteTopics(fleet.name, upstream)
        self.budget = 1 << 20
        self.settled = 0
        self.timer_due: int | None = None
        self.context = GatewayContext(gateway=name, direct=upstream == "_")
        self.make_journal: Callable[[Path], Journal] = Journal
        self.randomness: Callable[[int], bytes] = secrets.token_bytes
        self.below, self.above = RecordingConnection(), RecordingConnection()
        fleet.identity(name, Role.GATEWAY, site)

    async def start(self, *, connected: bool = True) -> None:
        """Start, and continue from the state on disk."""
        fleet = self.fleet
        self.verifier = self.fleet.verifier()
        self.rejections = Counters()
        self._threads = [ThreadPoolExecutor(1) for _ in range(2)]
        self.journal = self.make_journal(self.state / "journal.db")
        self.writer = JournalWriter(self.journal, self._threads[0])
        self.worker = WorkQueue(self._threads[1])
        stored = self.journal.load()
        self.machine = GatewayMachine(
            self.site.site,
            self.context,
            last_round=stored.last_round,
            previous=stored.previous,
            results=stored.results,
        )
        self.bulletin = BulletinPublisher(self.below.retain, self.site, limit=limits.CHUNK_DATA_BYTES)
        self.executor = InstructionExecutor(
            gateway=self.name,
            machine=self.machine,
            journal=self.journal,
            writer=self.writer,
            worker=self.worker,
            signer=fleet.signer(self.name, Role.GATEWAY, self.site.site),
            below=self.below,
            above=self.above,
            bulletin=self.bulletin,
            site=self.site,
            upstream=self.upstream,
            rejections=self.rejections,
            randomness=self.randomness,
            clock=lambda: fleet.now,
            on_round_over=lambda number: self.receiver.on_round_over(),
            on_handled=self._set_timer,
        )
        self.relay = Relay(
            self.state / "relay",
            above=self.above,
            below=self.below,
            bulletin=self.bulletin,
            upstream=self.upstream,
            site=self.site,
            request_chunks=self._ask,
            on_served=self.executor.handle,
        )
        self.returned: asyncio.Queue[bytes] = asyncio.Queue()
        self.held = HeldMessages(self.state, self.relay, self.upstream, trust=bytes, publish=self.returned.put)
        self.receiver = GatewayReceiver(
            held_messages=self.held,
            verifier=self.verifier,
            machine=self.machine,
            executor=self.executor,
            relay=self.relay,
            worker=self.worker,
            site=self.site,
            upstream=self.upstream,
            gateway=self.name,
            budget=self.budget,
            on_event=self.executor.handle,
            on_revocations=self._revoked,
            on_upstream_restart=lambda: None,
            clock=lambda: fleet.now,
        )
        manifest = fleet.model(1)[0]
        self.executor.handle(ev.ModelServed(version=1, sha256=manifest.sha256, sizes=fleet.sizes))
        if stored.record is not None:
            rnd = self.machine.restore(stored.record, derive_scheme(stored.record.plan, stored.sizes).ring, fleet.now)
            self.executor.restore(rnd, stored)
        self._tasks = [asyncio.create_task(self.writer.run()), asyncio.create_task(self.worker.run())]
        self.executor.execute(self.machine.resume(fleet.now))
        self.executor.handle(ev.SiteConnected(self.settled))
        if connected:
            self.executor.handle(ev.UpstreamConnected())

    async def close(self) -> None:
        """Finish all work, then stop."""
        await self.quiet()
        await self.crash()

    async def crash(self) -> None:
        """Stop without finishing anything."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for thread in self._threads:
            thread.shutdown()
        self.journal.close()

    async def quiet(self) -> None:
        """Return when nothing is left to do."""
        while True:
            for task in self._tasks:
                if task.done():
                    task.result()
            if self.writer.idle and self.worker.idle and all(task.done() for task in self.executor._tasks):
                return
            await asyncio.sleep(0.001)

    def _set_timer(self) -> None:
        self.timer_due = self.machine.next_deadline()

    async def _ask(self, need: Any) -> None:
        raise AssertionError("nothing is to be asked for")

    def _revoked(self, raw: bytes) -> None:
        listed = self.verifier.revocations
        self.executor.handle(ev.RevocationsChanged(serials=frozenset(listed.serials), version=listed.version))

    # --- What members and the tier above say ---------------------------------------------------------------------

    def present(
        self,
        *names: str,
        state: MemberState = MemberState.READY,
        kind: MemberKind = MemberKind.DEVICE,
        serial: int = 0,
        until: int = 0,
        software: str = "",
    ) -> None:
        """Publish the presence of members."""
        for name in names:
            payload = codec.encode(Presence(state=state, session=1, serial=serial, until=until, software=software))
            self.receiver.receive(self.site.up(kind, name, Verb.STATE), payload)

    def open_round(self, round: int = 1, **changes: Any) -> tuple[Plan, Any]:
        """Deliver a plan of the coordinator; return it and its hash."""
        plan, message = self.fleet.plan(round, **changes)
        self.receiver.receive(self.upstream.broadcast(Broadcast.PLAN), message.encode())
        return plan, message.header.hash

    def round(self) -> RoundMachine:
        """Return the round that this gateway is in."""
        assert self.machine.round is not None
        return self.machine.round

    def end_round(self, round: int, hash: bytes) -> None:
        """Deliver the end of a round."""
        self.receiver.receive(self.upstream.broadcast(Broadcast.PLAN), self.fleet.end(round, hash))

    def say(self, kind: MemberKind, name: str, verb: Verb, message: Any) -> None:
        """Deliver a member's signed message, in chunks."""
        for frame in split(message.id, message.encode()):
            self.receiver.receive(self.site.up(kind, name, verb), frame)

    def masked(self, device: str, plan: Plan, hash: Any, **arguments: Any) -> Any:
        """Return a masked update of a device of this site, sealed with the key in the last cosignature."""
        key = arguments.pop("gateway_key", None) or self.cosigns()[-1].seal_key
        site = arguments.pop("site", self.site.site)
        return self.fleet.secure_update(device, plan, hash, gateway_key=key, site=site, **arguments)

    def update(self, device: str, message: Any) -> None:
        """Deliver a device's update."""
        self.say(MemberKind.DEVICE, device, Verb.UPDATE, message)

    def commit(self, message: Any) -> None:
        """Deliver the commit of the coordinator."""
        for frame in split(message.id, message.encode()):
            self.receiver.receive(self.upstream.down(MemberKind.GATEWAY, self.name, Verb.COMMIT), frame)

    def timer(self, milliseconds: int) -> None:
        """Advance the time, and fire the timer."""
        self.fleet.now += milliseconds
        self.executor.handle(TimerFired())

    # --- What the gateway says -----------------------------------------------------------------------------------

    def receipts(self, name: str, kind: MemberKind = MemberKind.DEVICE) -> list[Receipt]:
        """Return the receipts sent to a member."""
        return [opened(raw, Receipt) for raw in self.below.on(self.site.down(kind, name, Verb.RECEIPT))]

    def cosigns(self) -> list[Cosign]:
        """Return the published cosignatures, oldest first."""
        return [opened(raw, Cosign) for raw in self.below.on(self.site.broadcast(Broadcast.COSIGN))]

    def proposals(self) -> list[tuple[SignedHeader, Proposal]]:
        """Return the proposals sent upstream."""
        return self._sent_upstream(Verb.PROPOSE, Proposal)

    def reveals(self) -> list[tuple[SignedHeader, Reveal]]:
        """Return the reveals with sums that were sent upstream."""
        return [
            (header, reveal) for header, reveal in self._sent_upstream(Verb.REVEAL, Reveal) if reveal.reason is None
        ]

    def rejected_commits(self) -> list[tuple[SignedHeader, Reveal]]:
        """Return the reveals without a sum that were sent upstream."""
        return [
            (header, reveal) for header, reveal in self._sent_upstream(Verb.REVEAL, Reveal) if reveal.reason is not None
        ]

    def _sent_upstream(self, verb: Verb, cls: type[T]) -> list[tuple[SignedHeader, T]]:
        frames = self.above.on(self.upstream.up(MemberKind.GATEWAY, self.name, verb))
        return [(header, opened(raw, cls)) for header, raw in whole_messages(frames)]

    def facts(self) -> tuple[Any, ...]:
        """Return everything that a rejected message must not change: the round, the journal and the sum."""
        rnd = self.machine.round
        record = None if rnd is None else replace(rnd.record)
        total = self.executor._sum
        words = (
            None if total is None else total._local_sum._flush().tobytes() + total._downstream_sum._flush().tobytes()
        )
        rows = tuple(self.journal._reader.execute("SELECT message_id FROM updates").fetchall())
        state = None if rnd is None else (rnd.state, dict(rnd.record.accepted), dict(rnd.record.children))
        return (record is None, state, words, rows, self.journal.load().last_round)

    def total(self) -> Any:
        """Return the current values of the plain sum."""
        return self.fleet.ring.layout.unpack(self.words())[0]

    def words(self) -> Any:
        """Return the current words of the sum, masked or not."""
        total = self.executor._sum
        assert total is not None
        return np.copy(total._local_sum._flush()) + total._downstream_sum._flush()
