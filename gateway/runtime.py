"""The gateway's runtime: its MQTT connections, its tasks and its components.

The gateway is connected to its site and to the tier above, through one or two MQTT sessions. A connection has one last
will. If one session serves both sides, the will goes to the upstream presence topic, so that the coordinator does not
wait for a gateway that crashed. Members of the site learn of the crash from the next presence on ``b/node``, which has
another session number, and repeat whatever was not answered.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any, Final, Self

from fleetfed.gateway import events as ev
from fleetfed.gateway.config import GatewayConfig
from fleetfed.gateway.engine.executor import InstructionExecutor
from fleetfed.gateway.engine.receiver import GatewayReceiver
from fleetfed.gateway.engine.timer import DeadlineTimer
from fleetfed.gateway.engine.work_queues import JournalWriter, WorkQueue
from fleetfed.gateway.machine.round_state import GatewayContext
from fleetfed.gateway.machine.state_machine import GatewayMachine
from fleetfed.gateway.monitoring import GatewayCounters, TelemetryCache
from fleetfed.gateway.parent_finder import ParentFinder
from fleetfed.gateway.publishing.announcer import Announcer
from fleetfed.gateway.publishing.bulletin import BulletinPublisher
from fleetfed.gateway.publishing.coordinator_recovery import HeldMessages
from fleetfed.gateway.publishing.relay import Relay
from fleetfed.gateway.storage.journal import Journal, JournalContents
from fleetfed.gateway.storage.roster import RosterFile
from fleetfed.shared.clock import Milliseconds, steady_ms, unix_ms
from fleetfed.shared.errors import ConfigError, CorruptStateError, RemoteProtocolError, TooOldError
from fleetfed.shared.machine import TimerFired
from fleetfed.shared.monitoring import common_metrics
from fleetfed.shared.monitoring.catalog import MetricSource
from fleetfed.shared.monitoring.counters import Counters
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.mqtt.diagnosis import not_connected
from fleetfed.shared.mqtt.download import WINDOW_CHUNKS
from fleetfed.shared.mqtt.errors import SessionLostError
from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.mqtt.meter import ByteCount
from fleetfed.shared.mqtt.statistics import SessionStatistics
from fleetfed.shared.mqtt.task_session import SharedConnection, TaskSession
from fleetfed.shared.node.fleet_clock import FleetClock
from fleetfed.shared.node.presence import OwnPresence
from fleetfed.shared.node.service import Service
from fleetfed.shared.node.task_follower import follow_tasks, stored_tasks
from fleetfed.shared.node.unknown_fields import CARD_SOURCE, UnknownFields
from fleetfed.shared.round_scheme import derive_ring
from fleetfed.shared.system import health
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.system.on_demand import IdleWatch, Workload
from fleetfed.shared.system.state_directory import member_directory, task_directory
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.sequence import SequenceFile
from fleetfed.shared.trust.store import TrustStore
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import MemberState, Need
from fleetfed.shared.wire.presence import format_mismatch
from fleetfed.shared.wire.readiness import NotReady, NotReadyCause
from fleetfed.shared.wire.revocations import short_list
from fleetfed.shared.wire.topics import CLOUD_SITE, UPSTREAM_BROADCASTS, Broadcast, MemberKind, SiteTopics, Verb

_log = logging.getLogger(__name__)

_BYTES_PER_MIB: Final = 1 << 20
_GOODBYE_TIMEOUT_SECONDS: Final = 2.0
"""A clean stop waits at most this long for its last messages to be sent."""


@dataclass(frozen=True, slots=True)
class SharedByTasks:
    """What the tasks of one gateway share.

    Attributes:
        task_names: the named tasks.
        site, upstream: the connections to the two brokers. If both sides use the same broker, only ``site`` is used.
    """

    task_names: tuple[str, ...]
    site: SharedConnection = field(default_factory=SharedConnection)
    upstream: SharedConnection = field(default_factory=SharedConnection)


class Gateway(Service):
    """A gateway for one site. Create it on the event loop's thread, and `run` it once.

    Args:
        config: the content of ``gateway.toml``.
        identity: the gateway's identity. Its certificate names the site that it serves.
        shared: what this task shares with the gateway's other tasks; None for the first task, which creates it.
        parent_finder: restarts the gateway when its parent has a new address; None to keep the address.

    Raises:
        ConfigError: the identity does not match the configuration.
        StorageError: the state directory is corrupt.
    """

    _below: TaskSession
    _above: TaskSession

    def __init__(
        self,
        config: GatewayConfig,
        identity: Identity,
        shared: SharedByTasks | None = None,
        *,
        parent_finder: ParentFinder | None = None,
    ) -> None:
        certificate = identity.certificate
        if certificate.role is not Role.GATEWAY or certificate.site == CLOUD_SITE:
            raise ConfigError(
                f"{certificate.id} is not a gateway identity. Issue a certificate with --role gateway and --site NAME"
            )
        if certificate.site == config.upstream.site:
            raise ConfigError(
                f"upstream.site is this gateway's own site ({certificate.site}). Set it to the parent site"
            )
        super().__init__("gateway", certificate, config.state, config.monitoring)
        self.config = config
        self._identity = identity
        self._parent_finder = parent_finder
        self._shared = shared or SharedByTasks(stored_tasks(config.state))
        self.task_names = self._shared.task_names
        self.site = SiteTopics(certificate.fleet, certificate.site)
        self.upstream = SiteTopics(certificate.fleet, config.upstream.site)
        self.rejections = Counters()
        self.counters = GatewayCounters()
        self.telemetry = TelemetryCache()
        self._verifier = identity.verifier()
        state = config.state
        state.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._member_directory = member_directory(state, identity.task)
        self.trust = TrustStore(self._member_directory / "trust.bin", identity, self._verifier)
        self.clock = FleetClock(certificate, wall_clock=unix_ms, steady=steady_ms, last=self.trust.issued)
        self._verifier.expiry_lead = lambda: self.clock.expiry_lead
        self._clock_answered = asyncio.Event()
        self._unknown_fields = UnknownFields(self._verifier)
        presence = OwnPresence(certificate, self.clock, software=self.software, unknown=self._unknown_fields)
        presence.tasks = self.task_names
        signer = identity.signer(sequence=SequenceFile(state / "sequence"), randomness=secrets.token_bytes)
        self._disk_thread = ThreadPoolExecutor(1, thread_name_prefix="gateway-journal")
        self._work_thread = ThreadPoolExecutor(1, thread_name_prefix="gateway-work")
        self._journal = Journal(state / "journal.db")
        self.writer = JournalWriter(self._journal, self._disk_thread)
        self._worker = WorkQueue(self._work_thread)
        self._make_sessions(presence)
        self._announcer = Announcer(
            presence, self._unknown_fields, below=self._below, above=self._above, site=self.site, upstream=self.upstream
        )
        self._bulletin = BulletinPublisher(self._below.retain, self.site, limit=self._below.config.chunk)
        with self._closing_on_error():
            stored = self._journal.load()
        context = GatewayContext(
            gateway=self.id,
            direct=config.upstream.site == CLOUD_SITE,
            journal_limit_bytes=config.limits.journal_mib * _BYTES_PER_MIB,
        )
        self.machine = GatewayMachine(
            certificate.site,
            context,
            last_round=stored.last_round,
            previous=stored.previous,
            counted=stored.counted,
            results=stored.results,
        )
        self._roster = RosterFile(state / "roster.bin", self.machine.members, now=self.clock())
        self._timer = DeadlineTimer(self.machine.next_deadline, self.clock, partial(self._handle, TimerFired()))
        self.executor = InstructionExecutor(
            gateway=self.id,
            machine=self.machine,
            journal=self._journal,
            writer=self.writer,
            worker=self._worker,
            signer=signer,
            below=self._below,
            above=self._above,
            bulletin=self._bulletin,
            site=self.site,
            upstream=self.upstream,
            rejections=self.rejections,
            randomness=secrets.token_bytes,
            clock=self.clock,
            on_round_over=self._on_round_over,
            on_handled=self._timer.update,
            chunk_below=self._below.config.chunk,
            chunk_above=self._above.config.chunk,
            tasks=1 + len(self.task_names),
        )
        self.relay = Relay(
            state / "relay",
            above=self._above,
            # In a shared session, the two sites use all but one of the `limits.MAX_SUBSCRIPTIONS` subscriptions.
            window=1 if config.shared else WINDOW_CHUNKS,
            below=self._below,
            bulletin=self._bulletin,
            upstream=self.upstream,
            site=self.site,
            request_chunks=self._request_chunks,
            on_served=self._on_served,
            on_too_old=self._on_unknown_card,
            is_coordinator=self._verifier.is_coordinator,
        )
        self._held_messages = HeldMessages(
            state,
            self.relay,
            self.upstream,
            trust=lambda: self.trust.last_bundle,
            publish=partial(self._above.publish, self.upstream.up(MemberKind.GATEWAY, self.id, Verb.HELD)),
        )
        self.receiver = GatewayReceiver(
            verifier=self._verifier,
            machine=self.machine,
            executor=self.executor,
            relay=self.relay,
            held_messages=self._held_messages,
            worker=self._worker,
            site=self.site,
            upstream=self.upstream,
            gateway=self.id,
            budget=config.limits.assembling_mib * _BYTES_PER_MIB,
            on_event=self._handle,
            on_revocations=self._on_revocations,
            on_upstream_restart=self._on_upstream_restart,
            clock=self.clock,
            on_receipt=self._on_receipt,
            unknown_fields=self._unknown_fields,
            on_trust_metadata=self._on_trust_metadata,
            # Telemetry is only read by monitoring.
            on_telemetry=self.telemetry.store if config.monitoring.listen else lambda _device, _payload: None,
        )
        if revoked := self.receiver.load_revocations(self._member_directory / "revoked.bin", identity.revocations):
            self._relay_revocations(revoked)
        if self.trust.bundle:
            self._below.retain(self.site.broadcast(Broadcast.TRUST), self.trust.bundle)
        with self._closing_on_error():
            self._restore(stored)

    @contextlib.contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        """Close the journal if the body fails, so that a corrupt one can be replaced."""
        try:
            yield
        except BaseException:
            self._journal.close()
            raise

    def _restore(self, stored: JournalContents) -> None:
        served = self.relay.served_now()
        if served is not None:
            self.machine.handle(served, self.clock())
        self.machine.handle(self._active_revocations(), self.clock())
        if stored.record is None:
            return
        try:
            ring = derive_ring(stored.record.plan, stored.sizes)
            round_machine = self.machine.restore(stored.record, ring, self.clock())
            self.executor.restore(round_machine, stored)
        except (RemoteProtocolError, CorruptStateError, ValueError) as error:
            raise CorruptStateError(
                f"its round cannot be resumed: {error}", self.config.state / "journal.db"
            ) from error
        plan = round_machine.record.plan
        text = "round %d resumes after a restart (%s mode, %s) with %d updates"
        _log.info(text, plan.round, plan.mode, round_machine.state, len(round_machine.record.accepted))

    def make_task(self, name: str) -> Self:
        """Return the gateway of a named task."""
        config = replace(self.config, state=task_directory(self.config.state, name))
        return type(self)(config, replace(self._identity, task=name), self._shared)

    def _make_sessions(self, presence: OwnPresence) -> None:
        config = self.config
        directory = self.config.identity
        task = self._identity.task
        below = [self.site.everything_up()]
        above = [self.upstream.broadcast(broadcast) for broadcast in UPSTREAM_BROADCASTS]
        above.append(self.upstream.all_down(MemberKind.GATEWAY, self.id))
        will_above = WillMessage(
            topic=self.upstream.up(MemberKind.GATEWAY, self.id, Verb.STATE),
            payload=presence.will,
            qos=1,
            retain=True,
        )
        will_below = WillMessage(topic=self.site.broadcast(Broadcast.NODE), payload=presence.will(), qos=1, retain=True)
        connection = config.broker.connection(client_id=self.id, identity=directory)
        if config.shared:
            self._below = self._above = TaskSession(
                connection,
                task=task,
                connection=self._shared.site,
                subscriptions=[*below, *above],
                on_connect=self._on_both_connected,
                on_message=self._on_message,
                on_disconnect=self._on_site_lost,
                will=will_above,
                state=config.state,
            )
            return
        assert config.upstream.broker is not None
        self._below = TaskSession(
            connection,
            task=task,
            connection=self._shared.site,
            subscriptions=below,
            on_connect=self._on_site_connected,
            on_message=self._on_message,
            on_disconnect=self._on_site_lost,
            will=will_below,
        )
        self._above = TaskSession(
            config.upstream.broker.connection(client_id=self.id, identity=directory),
            task=task,
            connection=self._shared.upstream,
            subscriptions=above,
            on_connect=self._on_upstream_connected,
            on_message=self._on_message,
            on_disconnect=self._on_upstream_lost,
            will=will_above,
            state=config.state,
        )

    # --- Running -------------------------------------------------------------------------------------------------

    async def start(self) -> list[Coroutine[Any, Any, None]]:
        """Continue from the journal, and return the tasks of a running gateway."""
        self._announcer.presence.on_demand = self.idle_watch is not None
        self.executor.execute(self.machine.resume(self.clock()))
        if self.trust.trust is not None:
            self._handle(ev.CoordinatorsChanged(listed=frozenset(self.trust.coordinators)))
        return [
            self.writer.run(),
            self._worker.run(),
            self._timer.run(),
            self._watch_clock(),
            self._save_roster(),
            self._follow_parent(),
            self.relay.run(),
            self._bulletin.run(),
            self._held_messages.run(),
            *(session.run() for session in dict.fromkeys((self._below, self._above))),
        ]

    async def close(self) -> None:
        """Wait for the threads' pending work, and close the journal."""

        def close() -> None:
            self._work_thread.shutdown()
            self._disk_thread.shutdown()
            self._journal.close()

        await asyncio.to_thread(close)

    async def say_goodbye(self) -> None:
        """Notify the site and the tier above that this gateway is stopping."""
        self._roster.save(self.clock(), is_last=True)
        self._bulletin.flush()
        state = self.last_state
        if state is MemberState.DISCONNECTED and self.machine.workload(self.clock()) is Workload.BUSY:
            # Report LOST, because an open round waits for a lost gateway. A restart then loses no accepted update.
            state = MemberState.LOST
        try:
            async with asyncio.timeout(_GOODBYE_TIMEOUT_SECONDS):
                await self._announcer.say_goodbye(state)
                await self.executor.drain()
        except TimeoutError:
            _log.warning(
                "could not announce the shutdown, because there is no connection. This gateway will appear as lost"
            )

    def workload(self, watch: IdleWatch) -> Workload:
        """Return this gateway's pending work. It keeps running until the site's broker has the latest model."""
        return max(
            self.machine.workload(self.clock()),
            watch.expected_from(self.receiver.node, now=steady_ms(), fleet_time=self.clock()),
            Workload.EXPECTED if self.relay.is_fetching else Workload.NONE,
            Workload.BUSY if self._below.is_publishing or self._bulletin.is_holding else Workload.NONE,
        )

    def _handle(self, event: ev.Event) -> None:
        """Pass an event to the machine, and count what monitoring needs."""
        if isinstance(event, ev.PresenceArrived) and event.kind is MemberKind.DEVICE:
            members = self.machine.members
            previous_state = members.state(event.kind, event.member)
            contested = members.contested(event.kind, event.member)
            self.executor.handle(event)
            self.counters.on_presence_changed(previous_state, members.state(event.kind, event.member))
            if not contested and members.contested(event.kind, event.member):
                _log.error("two processes use the identity %s. Stop one, or issue a second identity", event.member)
        else:
            self.executor.handle(event)

    # --- Connections ---------------------------------------------------------------------------------------------

    async def _on_site_connected(self) -> None:
        self._announcer.announce_to_site()
        self.update_status()
        if not self._announcer.site_connected.is_set():
            self._await_members()
            self._announcer.site_connected.set()
        else:
            self._await_reconnects()
        self._handle(ev.SiteAnnounced())

    async def _on_site_lost(self, reason: str) -> None:
        self.update_status()
        self._await_reconnects()
        if self._below is self._above:
            await self._on_upstream_lost(reason)

    def _await_reconnects(self) -> None:
        """Keep the round open, despite a quorum, while devices that also lost the broker wait to reconnect."""
        self._handle(ev.SiteInterrupted(self.clock() + round(1000 * self.config.broker.reconnect_cap)))

    def _await_members(self) -> None:
        now = self.clock()
        awake = 0 if self.idle_watch is None else now + self.idle_watch.wait_ms
        self._handle(ev.SiteConnected(now + round(1000 * self.config.limits.settle), awake))

    async def _on_upstream_connected(self) -> None:
        # A gateway is ready once it can serve its site, so that no round waits for one that cannot.
        await self._announcer.site_connected.wait()
        self._announcer.announce_upstream()
        self.relay.reconnected()
        self._handle(ev.UpstreamConnected())
        self.set_connected(True)

    async def _on_both_connected(self) -> None:
        await self._on_site_connected()
        await self._on_upstream_connected()

    async def _follow_parent(self) -> None:
        def has_parent() -> bool:
            node = self.receiver.node
            return node is not None and node.state is MemberState.READY and not self._verifier.is_revoked(node.serial)

        if self._parent_finder is not None:
            await self._parent_finder.run(self._identity, has_parent, self.restart)

    async def _on_upstream_lost(self, reason: str) -> None:
        # The broker sends the presence again after a reconnect, if it still has one.
        self.receiver.node = None
        self.relay.fetcher.disconnected()
        self._handle(ev.UpstreamLost())
        self.set_connected(False)

    async def _on_message(self, topic: str, payload: bytes, retained: bool) -> None:
        if self.asleep:
            return
        if self.relay.is_fetching:
            self.record_activity()
        self.receiver.receive(topic, payload, live=not retained)
        self._announce_unknown()
        if not self._identity.task:
            follow_tasks(self, self.config.state, self.receiver.node)
        if missing := self.receiver.take_missing():
            await self._above.refetch(missing)
        # The broker gets its acknowledgment only after this, which slows down senders while memory is short.
        await self._worker.wait_for_space()
        await self.writer.wait_for_space()
        self._timer.update()

    def _on_receipt(self, header: bytes, issued_at: Milliseconds) -> None:
        if self.clock.apply_receipt(header, issued_at):
            self._clock_answered.set()

    def _on_served(self, event: ev.ModelServed) -> None:
        self._unknown_fields.forget(CARD_SOURCE)
        self._announce_unknown()
        self._handle(event)

    def _on_unknown_card(self, unknown: str) -> None:
        self._unknown_fields.record(CARD_SOURCE, unknown)
        self._announce_unknown()

    def _announce_unknown(self) -> None:
        if self._announcer.announce_unknown():
            self.update_status()

    def _on_upstream_restart(self) -> None:
        """Repeat presence and messages, since the restarted node above may have missed them."""
        if self._announcer.repeat_upstream():
            self._handle(ev.UpstreamConnected())

    async def _request_chunks(self, need: Need) -> None:
        topic = self.upstream.up(MemberKind.GATEWAY, self.id, Verb.NEED)
        await self._above.publish(topic, codec.encode(need))

    def _on_revocations(self, raw: bytes) -> None:
        write_atomic(self._member_directory / "revoked.bin", raw)
        self._relay_revocations(raw)
        self._handle(self._active_revocations())
        self.update_status()

    def _relay_revocations(self, raw: bytes) -> None:
        self._below.retain(self.site.broadcast(Broadcast.REVOKED), raw)
        self._below.retain(self.site.broadcast(Broadcast.REVOKED_SHORT), short_list(raw))

    def _active_revocations(self) -> ev.RevocationsChanged:
        return ev.RevocationsChanged(serials=self._verifier.revoked, version=self._verifier.revocations.version)

    def _on_trust_metadata(self, raw: bytes) -> bool:
        try:
            is_new = self.trust.apply_bundle(raw, now=self.clock())
        finally:
            # Even a rejected bundle may contain a valid new root that removes a coordinator.
            if self.trust.trust is not None:
                self._handle(ev.CoordinatorsChanged(listed=frozenset(self.trust.coordinators)))
        if is_new:
            self._below.retain(self.site.broadcast(Broadcast.TRUST), raw)
            self.update_status()
        return is_new

    # --- Status --------------------------------------------------------------------------------------------------

    def _on_round_over(self, round: int) -> None:
        self.receiver.on_round_over()
        self._roster.save(self.clock())
        self.record_activity()
        if self.machine.previous.aborted:
            self.counters.commits_rejected.add(self.machine.previous.aborted)
        _log.info("round %d is over", round)
        self.update_status()

    async def _save_roster(self) -> None:
        while True:
            await asyncio.sleep(health.HEARTBEAT_SECONDS)
            self._roster.save(self.clock())

    async def _watch_clock(self) -> None:
        """Track changes of this machine's clock, and of the time that the tier above reports."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(health.HEARTBEAT_SECONDS):
                    await self._clock_answered.wait()
            with contextlib.suppress(SessionLostError):
                if self.clock.detect_jump() or self._clock_answered.is_set():
                    self._clock_answered.clear()
                    await self._on_time_changed()
                elif self.clock.due and self._above.connected:
                    await self._on_upstream_connected()

    async def _on_time_changed(self) -> None:
        """Recompute every deadline after a clock change, and have the site's devices compare their clocks."""
        _log.warning("%s", self.clock.describe() or "this machine's clock agrees with the fleet's again")
        self._await_members()
        if self._below.connected:
            self._announcer.announce_to_site()
        if self._above.connected:
            await self._on_upstream_connected()
            # Messages that were rejected as expired may be valid by the corrected time.
            await self._above.refetch([*map(self.upstream.broadcast, UPSTREAM_BROADCASTS)])

    def connections(self) -> list[tuple[str, SessionStatistics, ByteCount]]:
        """Return the MQTT connections with their statistics: ``site`` and, if it is separate, ``upstream``."""
        connections = [("site", self._below.statistics(), self._below.meter.snapshot())]
        if self._above is not self._below:
            connections.append(("upstream", self._above.statistics(), self._above.meter.snapshot()))
        return connections

    def not_ready(self) -> NotReady:
        """Return why this gateway cannot serve now."""
        if not self._below.connected or self._below.trouble.cause:
            cause = "" if self._below is self._above else NotReadyCause.SITE_DISCONNECTED
            return NotReady(not_connected("the site's broker", self._below.trouble.cause), cause)
        if not self._above.connected or self._above.trouble.cause:
            return NotReady(not_connected("the upstream broker", self._above.trouble.cause))
        if mismatch := format_mismatch("the upstream node", self.receiver.node):
            return NotReady(mismatch)
        if self._verifier.list_problem:
            return NotReady(self._verifier.list_problem, NotReadyCause.REVOCATIONS_UNREADABLE)
        if self._unknown_fields.reported:
            return NotReady(TooOldError(self._unknown_fields.reported).detail)
        if self.trust.status(self.clock())["stale"]:
            reason = "it waits for the coordinator, because the trust metadata has expired or has not arrived yet"
            return NotReady(reason, NotReadyCause.NO_TRUST)
        if self._verifier.is_revoked(self.certificate.serial):
            return NotReady("this gateway's own certificate was revoked: issue a new identity", NotReadyCause.REVOKED)
        return NotReady()

    def announce_not_ready(self, cause: str) -> None:
        """Tell the tier above why this gateway is not ready, or that it is again."""
        self._announcer.presence.not_ready = cause
        self._announcer.repeat_upstream()

    def status(self) -> dict[str, object]:
        """Return the content of ``status.json``."""
        manifest = self.relay.manifest
        site = self._below.meter.snapshot()
        upstream = self._above.meter.snapshot()
        shared = self._below is self._above
        return {
            "site": self.site.site,
            "model_version": manifest.version if manifest else 0,
            "model_sha256": manifest.sha256.hex() if manifest else "",
            # One MQTT session may serve both sides; then both byte counts are the same.
            "shared_connection": shared,
            "wire_site": asdict(site),
            "wire_upstream": asdict(upstream),
            "wire": asdict(site if shared else site + upstream),
            "rejected": self.rejections.snapshot(),
            "accepted": self.executor.accepted,
            **self._round_status(),
            "level": self.machine.members.level,
            "journal_commits": self.writer.commits,
            "trust": self.trust.status(self.clock()),
            "clock": self.clock.describe(),
            "quota": "; ".join(filter(None, {session.quota.status() for session in (self._below, self._above)})),
            "certificates": self._below.certificates.check(self.certificate),
        }

    def _round_status(self) -> dict[str, object]:
        machine = self.machine
        round_machine = self.machine.round
        if round_machine is None:
            return {
                "round": machine.last_round,
                "round_state": machine.state,
                "mode": machine.previous.mode,
                "aborted": machine.previous.aborted,
                "answered": 0,
                "expected": 0,
            }
        return {
            "round": round_machine.record.plan.round,
            "round_state": round_machine.state,
            "mode": round_machine.record.plan.mode,
            "aborted": round_machine.record.aborted,
            "answered": round_machine.answered,
            "expected": round_machine.devices.tally.expected,
        }

    def collect(self) -> Samples:
        """Return the metrics."""
        samples = Samples(MetricSource.GATEWAY)
        manifest = self.relay.manifest
        common_metrics.add_identity(samples, self.certificate, ready=self.not_ready_reason())
        common_metrics.add_trust(samples, self.trust.status(self.clock()))
        self.counters.add_to(samples, self.connections(), self.rejections)
        common_metrics.add_files(samples, self.config.state, self.config.identity)
        self.telemetry.keep_only({device for device, _ in self.machine.members.devices()})
        self.telemetry.add_to(samples, version=manifest.version if manifest else 0)
        return samples
