"""The helper's runtime: turns messages into events, and executes the state machine's instructions.

Messages are handled one at a time, and acknowledged to the broker only afterward. Verification, sums and writes run in
one separate thread. The coordinator repeats its request until it gets an answer, so the helper never repeats an answer
unprompted.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Final, Self, TypeVar, assert_never

from fleetfed.cloud_coordinator.helper import events as ev
from fleetfed.cloud_coordinator.helper.checks import BadSeedsError, verify
from fleetfed.cloud_coordinator.helper.config import HelperConfig
from fleetfed.cloud_coordinator.helper.request import CheckedRequest
from fleetfed.cloud_coordinator.helper.state_machine import HelperMachine
from fleetfed.cloud_coordinator.helper.store import HelperStore
from fleetfed.shared.clock import steady_ms, unix_ms
from fleetfed.shared.errors import ConfigError, CorruptStateError, RejectReason, RemoteProtocolError
from fleetfed.shared.machine import TimerFired
from fleetfed.shared.monitoring import common_metrics
from fleetfed.shared.monitoring.catalog import MetricSource
from fleetfed.shared.monitoring.counters import Counters
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.mqtt.diagnosis import not_connected
from fleetfed.shared.mqtt.errors import QUOTA_CODES, PublishRejectedError, SessionLostError
from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.mqtt.task_session import TaskSession
from fleetfed.shared.node.fleet_clock import FleetClock
from fleetfed.shared.node.presence import OwnPresence
from fleetfed.shared.node.task_follower import follow_tasks, stored_tasks
from fleetfed.shared.secure.box import SealSecret
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.system.on_demand import IdleWatch, Workload
from fleetfed.shared.system.service import Service
from fleetfed.shared.system.state_directory import member_directory, task_directory
from fleetfed.shared.trust import certificates
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import signature_is_good
from fleetfed.shared.trust.sequence import SequenceFile
from fleetfed.shared.trust.store import TrustStore
from fleetfed.shared.trust.waiting import PendingBroadcasts
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.chunks import Assembler, split
from fleetfed.shared.wire.envelope import (
    Digest,
    MessageKind,
    SignedHeader,
    decode_message,
    digest,
    open_body,
    parse_header,
    signed_bytes,
)
from fleetfed.shared.wire.masking import MaskRequest, MaskSums, SealKey
from fleetfed.shared.wire.messages import Commit, MemberState, Presence, Receipt, Revocations
from fleetfed.shared.wire.presence import format_mismatch, read_presence
from fleetfed.shared.wire.topics import (
    CLOUD_SITE,
    Broadcast,
    BroadcastTopic,
    MemberKind,
    MemberTopic,
    SiteTopics,
    Verb,
    parse,
)

_log = logging.getLogger(__name__)

T = TypeVar("T")

_LARGEST_REQUEST: Final = 128 << 20
"""Bytes of a request; one needs about a third of a KiB for each device of a cohort."""
_HOUR: Final = 3_600_000
_DETAIL: Final = 500
"""Longest explanation of a rejection that is sent, in characters."""
_GOODBYE: Final = 2.0
"""Seconds that a graceful stop may take to publish its presence."""


class Helper(Service):
    """A running helper. Create it on the event loop's thread; `run` it once.

    Args:
        config: The configuration.
        identity: Identity of the helper.
        default: The helper of the default task, if this one serves the named task of ``identity``.
        clock: Returns unix milliseconds.

    Raises:
        ConfigError: The identity is not a helper's.
        StorageError: The state directory is corrupt.
    """

    def __init__(
        self,
        config: HelperConfig,
        identity: Identity,
        default: Helper | None = None,
        *,
        clock: Callable[[], int] = unix_ms,
    ) -> None:
        certificate = identity.certificate
        if certificate.role is not Role.HELPER or certificate.site != CLOUD_SITE:
            raise ConfigError(f"{certificate.id} is not a helper. Issue a helper identity with --role helper.")
        super().__init__("helper", certificate, config.state, config.monitoring)
        self.config, self._identity = config, identity
        self.task_names = stored_tasks(config.state)
        self.topics = SiteTopics(certificate.fleet, CLOUD_SITE)
        self.counters = Counters()
        self.clock = clock
        # The fleet's time is only compared. Keys expire by this machine's own clock, so that the coordinator cannot
        # extend them.
        self._fleet_clock = FleetClock(certificate, own=clock)
        self._presence = OwnPresence(certificate, self._fleet_clock, software=self.software)
        self._verifier = identity.verifier()
        self._waiting = PendingBroadcasts()
        self._coordinator: Presence | None = None
        config.state.mkdir(parents=True, exist_ok=True)
        self._shared = member_directory(config.state, identity.task)
        self.trust = TrustStore(self._shared / "trust.bin", identity, self._verifier)
        self._signer = identity.signer(sequence=SequenceFile(config.state / "sequence"), randomness=secrets.token_bytes)
        self.store = HelperStore(config.state / "helper.db")
        try:
            self.machine = HelperMachine(
                period=round(config.rotate_hours * _HOUR),
                suite=config.suite,
                keys=[self._verified(key, identity.authority_key) for key in self.store.keys()],  # noqa: SIM118
                claims=self.store.claims(),
            )
        except BaseException:
            self.store.close()
            raise
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="helper-work")
        self._assembler = Assembler(self._admit)
        self._one = asyncio.Lock()
        self._timer_changed = asyncio.Event()
        self._load_revocations()
        lost = WillMessage(topic=self._topic(Verb.STATE), payload=self._presence.will, qos=1, retain=True)
        self._session: TaskSession = TaskSession(
            config.broker.connection(client_id=self.id, identity=config.identity),
            task=identity.task,
            connection=default._session.connection if default else None,
            subscriptions=[
                self.topics.broadcast(Broadcast.REVOKED),
                self.topics.broadcast(Broadcast.TRUST),
                self.topics.broadcast(Broadcast.NODE),
                self.topics.down(MemberKind.HELPER, self.id, Verb.ASK),
                self.topics.down(MemberKind.HELPER, self.id, Verb.RECEIPT),
            ],
            on_connect=self._on_connect,
            on_message=self._on_message,
            on_disconnect=self._on_disconnect,
            will=lost,
        )

    def make_task(self, name: str) -> Self:
        """Return the helper of a named task, which has its own keys."""
        config = replace(self.config, state=task_directory(self.config.state, name))
        return type(self)(config, replace(self._identity, task=name), self, clock=self.clock)

    def _verified(self, key: ev.Key, authority: bytes) -> ev.Key:
        """Return a stored key if its parts agree: a corrupt one would fail every round until it expires."""
        try:
            body, header = decode_message(SealKey, key.message)
            fields, signer = header.fields, certificates.verify(header.certificate, authority)
            stated = (body.seal_key, self.store.secret(key.public).public, fields.issued_at, fields.expires_at)
            signed = signature_is_good(signer.public_key, signed_bytes(fields.kind, header.signed), header.signature)
        except (RemoteProtocolError, TypeError, ValueError):
            signed = False
        if not signed or stated != (key.public, key.public, key.issued, key.expires):
            raise CorruptStateError("a key does not match its signed message", self.config.state / "helper.db")
        return key

    def _topic(self, verb: Verb) -> str:
        return self.topics.up(MemberKind.HELPER, self.id, verb)

    # --- Running -------------------------------------------------------------------------------------------------

    async def start(self) -> list[Coroutine[Any, Any, None]]:
        """Make a key if none is valid, and return the tasks of a running helper."""
        await self._process(ev.Restored())
        return [self._session.run(), self._tick()]

    async def say_goodbye(self) -> None:
        """Notify the coordinator that this helper is stopping."""
        try:
            async with asyncio.timeout(_GOODBYE):
                await self._session.say_goodbye(self._presence.say(self.last_state))
        except (TimeoutError, SessionLostError, PublishRejectedError):
            _log.warning("stopping while disconnected: the coordinator will see this helper as lost")

    async def close(self) -> None:
        """Wait for the thread's pending work, and close the store."""
        await asyncio.to_thread(self._thread.shutdown)
        self.store.close()

    def workload(self, watch: IdleWatch) -> Workload:
        """Return whether the coordinator may ask for masks. A helper sees no plans, so it runs as long as that does."""
        if self._session.connected and self._coordinator is not None and self._coordinator.state is MemberState.READY:
            return Workload.BUSY
        return watch.expected_from(self._coordinator, now=steady_ms(), fleet_time=self.clock())

    def status(self) -> dict[str, object]:
        """Return this helper's part of ``status.json``."""
        current, answered = self.machine.current, self.machine.claims
        return {
            "connected": self._session.connected,
            "keys": len(self.machine.keys),
            "key_expires": current.expires if current else 0,
            "answered": len(answered),
            "round": max((claim.round for claim in answered), default=0),
            "rejected": self.counters.snapshot(),
            "quota": self._session.quota.status(),
            "certificates": self._session.certificates.check(self._signer.certificate),
            "trust": self.trust.status(self.clock()),
        }

    def collect(self) -> Samples:
        """Return the metrics."""
        samples = Samples(MetricSource.HELPER)
        common_metrics.add_identity(samples, self.certificate, ready=self.not_ready_reason())
        common_metrics.add_trust(samples, self.trust.status(self.clock()))
        statistics, wire = self._session.statistics(), self._session.meter.snapshot()
        modes = common_metrics.add_connection(samples, "broker", statistics, wire)
        modes += common_metrics.add_rejections(samples, self.counters.snapshot())
        common_metrics.add_failures(samples, modes)
        common_metrics.add_files(samples, self.config.state, self.config.identity)
        return samples

    def not_ready_reason(self) -> str:
        """Return why this helper cannot serve now; empty if it can."""
        if not self._session.connected:
            return not_connected("the broker", self._session.trouble.cause)
        if mismatch := format_mismatch("the coordinator", self._coordinator):
            return mismatch
        if self.trust.status(self.clock())["stale"]:
            return "the trust metadata has expired, so all rounds are rejected"
        return ""

    async def _tick(self) -> None:
        while True:
            deadline = self.machine.next_deadline()
            wait = None if deadline is None else max(0, deadline - self.clock()) / 1000
            try:
                async with asyncio.timeout(wait):
                    await self._timer_changed.wait()
                    self._timer_changed.clear()
            except TimeoutError:
                await self._process(TimerFired())

    async def _on_connect(self, session_present: bool) -> None:
        await self._greet()
        self.set_connected(True)

    async def _greet(self) -> None:
        self._session.retain(self._topic(Verb.STATE), self._presence.ready)
        await self._process(ev.HelperConnected())

    async def _on_disconnect(self, reason: str) -> None:
        self.set_connected(False)

    async def _publish(self, topic: str, payload: bytes) -> None:
        try:
            await self._session.publish(topic, payload)
        except SessionLostError:
            # The coordinator will repeat its request.
            pass
        except PublishRejectedError as error:
            hint = "" if error.code in QUOTA_CODES else "; check that the broker's access list includes this helper"
            _log.error("%s%s", error, hint)

    async def _in_thread(self, action: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, action)

    # --- Messages ------------------------------------------------------------------------------------------------

    async def _on_message(self, topic: str, payload: bytes, retained: bool) -> None:
        try:
            match parse(topic):
                case BroadcastTopic(what=Broadcast.REVOKED) if payload:
                    with self._waiting.defer_if_premature(topic, payload):
                        await self._in_thread(lambda: self._revoked(payload))
                case BroadcastTopic(what=Broadcast.TRUST) if payload:
                    if await self._in_thread(lambda: self.trust.take(payload, now=self.clock())):
                        self._waiting.prerequisite_arrived()
                case BroadcastTopic(what=Broadcast.NODE) if payload:
                    self._coordinator = read_presence(payload)
                    if not self._identity.task:
                        follow_tasks(self, self.config.state, self._coordinator)
                    # A coordinator may have just subscribed, and some brokers send retained messages only for a
                    # subscription to exactly that topic.
                    if self._coordinator.state is MemberState.READY and not retained:
                        await self._greet()
                case MemberTopic(member=self.id, verb=Verb.ASK):
                    await self._ask(topic, payload)
                case MemberTopic(member=self.id, verb=Verb.RECEIPT):
                    self._compare_clocks(payload)
        except RemoteProtocolError as error:
            self._count(error.reason, error.detail)
            self._waiting.rejected(topic, payload, error.reason)
        if missing := self._waiting.take_missing():
            await self._session.refetch([*map(self.topics.broadcast, missing)])
        for waiting, message in self._waiting.ready():
            await self._on_message(waiting, message, True)

    def _compare_clocks(self, payload: bytes) -> None:
        receipt, header, _ = self._verifier.open(payload, Receipt, kind=MessageKind.RECEIPT, now=self.clock())
        if self._fleet_clock.apply_receipt(receipt.header, header.fields.issued_at):
            _log.warning("%s. Until then, this helper may reject rounds as expired.", self._fleet_clock.describe())

    def _count(self, reason: RejectReason, detail: str) -> None:
        self.counters.add(str(reason))
        _log.warning("rejected a message: %s: %s", reason, detail, extra={"reason": str(reason)})

    def _load_revocations(self) -> None:
        path = self._shared / "revoked.bin"
        if path.exists():
            try:
                self._verifier.restore(path.read_bytes(), now=self.clock())
            except RemoteProtocolError as error:
                _log.warning("ignored %s (%s). The coordinator will send the list again", path, error)

    def _revoked(self, payload: bytes) -> None:
        kind = MessageKind.REVOCATIONS
        revocations, _, certificate = self._verifier.open(payload, Revocations, kind=kind, now=self.clock())
        if self._verifier.revoke(revocations, by=certificate):
            write_atomic(self._shared / "revoked.bin", payload)

    def _admit(self, header: SignedHeader) -> None:
        self._verifier.header(header, kind=MessageKind.MASK_REQUEST, now=self.clock())
        if max(header.fields.body_size, header.fields.raw_size) > _LARGEST_REQUEST:
            raise RemoteProtocolError(
                RejectReason.TOO_LARGE,
                f"the request is {header.fields.raw_size} bytes, but the limit is {_LARGEST_REQUEST}",
            )

    async def _ask(self, topic: str, payload: bytes) -> None:
        complete = await self._in_thread(lambda: self._assembler.feed(payload))
        if complete is None:
            return
        header, body = complete

        def opened() -> tuple[Digest, MaskRequest]:
            raw = open_body(header.fields, body)
            return digest(raw), codec.decode(MaskRequest, raw, limit=len(raw))

        request_hash, request = await self._in_thread(opened)
        try:
            await self._process(ev.MasksRequested(request_hash, request))
        except RemoteProtocolError as error:
            self._waiting.rejected(topic, payload, error.reason)
            await self._reject(request, error)
        self.update_status()

    # --- Instructions --------------------------------------------------------------------------------------------

    async def _process(self, event: ev.Event) -> None:
        """Pass an event to the machine and execute all instructions that follow, before the next event.

        Raises:
            RemoteProtocolError: The request is rejected.
        """
        # The timer must not destroy a key while an answer is made with it.
        async with self._one:
            await self._handle(event)
        self._timer_changed.set()

    async def _handle(self, event: ev.Event) -> None:
        for instruction in self.machine.handle(event, self.clock()):
            result = await self._execute(instruction)
            if result is not None:
                await self._handle(result)

    async def _execute(self, instruction: ev.Instruction) -> ev.Event | None:
        match instruction:
            case ev.MakeKey():
                return await self._in_thread(lambda: self._make_key(instruction))
            case ev.DestroyKeys(keys):
                await self._in_thread(lambda: self.store.destroy(keys))
                _log.info("destroyed %d expired keys", len(keys))
            case ev.PublishKey(message):
                self._session.retain(self._topic(Verb.KEY), message)
            case ev.Verify(request_hash, request):
                return await self._in_thread(lambda: self._verify(request_hash, request))
            case ev.StoreMasks(checked):
                return await self._in_thread(lambda: self._answer(checked))
            case ev.Send(round, gateway):
                message = await self._in_thread(lambda: self.store.answer(round, gateway))
                await self._send(message)
            case ev.RejectMasks(reason, detail):
                raise RemoteProtocolError(reason, detail)
            case _:
                assert_never(instruction)
        return None

    def _make_key(self, wanted: ev.MakeKey) -> ev.KeyStored:
        secret = SealSecret.from_bytes(secrets.token_bytes(32), self.config.suite)
        message = self._signer.sign(
            MessageKind.SEAL_KEY,
            SealKey(helper=self.id, seal_key=secret.public),
            now=wanted.issued,
            lifetime=wanted.expires - wanted.issued,
        )
        key = ev.Key(public=secret.public, message=message.encode(), issued=wanted.issued, expires=wanted.expires)
        self.store.add_key(key, secret)
        _log.info("created a key for rounds that end before %d", key.expires)
        return ev.KeyStored(key)

    def _verify(self, request_hash: Digest, request: MaskRequest) -> ev.RequestVerified:
        checked = verify(
            request,
            request_hash,
            verifier=self._verifier,
            key=self.machine.key,
            secret=self.store.secret,
            now=self.clock(),
        )
        return ev.RequestVerified(checked)

    def _answer(self, request: CheckedRequest) -> ev.MasksStored:
        claim = request.claim
        sums = MaskSums(plan=claim.plan, commit=request.commit, gateway=claim.gateway, sums=request.add_up())
        self.store.add_answer(claim, self._signed(sums, round=claim.round))
        _log.info(
            "round %d: answered with the masks of %d devices for %s", claim.round, len(claim.devices), claim.gateway
        )
        return ev.MasksStored(claim)

    def _signed(self, sums: MaskSums, *, round: int) -> bytes:
        # The answer is not compressed, because sums of masks look like noise.
        body = codec.encode(sums)
        return self._signer.sign_raw(
            MessageKind.MASK_SUMS, body, raw_size=len(body), compressed=False, now=self.clock(), round=round
        ).encode()

    async def _reject(self, request: MaskRequest, error: RemoteProtocolError) -> None:
        self._count(error.reason, error.detail)
        try:
            rejection, round = await self._in_thread(lambda: _rejection(request, error))
        except RemoteProtocolError:
            # The request cannot be parsed, so there is no sender to answer.
            return
        await self._send(await self._in_thread(lambda: self._signed(rejection, round=round)))

    async def _send(self, message: bytes) -> None:
        for frame in split(parse_header(message).fields.message_id, message, chunk=self._session.config.chunk):
            await self._publish(self._topic(Verb.MASKS), frame)


def _rejection(request: MaskRequest, error: RemoteProtocolError) -> tuple[MaskSums, int]:
    """Return the rejection of a request, and the number of its round."""
    plan = parse_header(request.plan)
    commit, header = decode_message(Commit, request.commit)
    sums = MaskSums(
        plan=plan.hash,
        commit=header.hash,
        gateway=commit.gateway,
        sums=(),
        reason=error.reason,
        detail=error.detail[:_DETAIL],
        bad=error.devices if isinstance(error, BadSeedsError) else (),
    )
    return sums, plan.fields.round
