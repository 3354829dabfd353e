"""Turn messages from the brokers into verified events, and count and answer the rejected ones."""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from fleetfed.gateway import events as ev
from fleetfed.gateway.engine.executor import MAX_UPDATE_VALUES_ON_EVENT_LOOP, InstructionExecutor
from fleetfed.gateway.engine.work_queues import WorkQueue
from fleetfed.gateway.machine.state_machine import GatewayMachine
from fleetfed.gateway.publishing.coordinator_recovery import HeldMessages
from fleetfed.gateway.publishing.relay import Relay
from fleetfed.gateway.round.saved_round import proposed_members
from fleetfed.gateway.storage.journal import commit_event
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.node.reassembler import (
    CompleteMessage,
    IncompleteMessage,
    MessageReassembler,
    RejectedMessage,
    RepeatedMessage,
)
from fleetfed.shared.node.site import SiteServer
from fleetfed.shared.node.unknown_fields import UnknownFields
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.certificates import Certificate, Role, claimed_end
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.trust.waiting import PendingBroadcasts, with_unverified
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.chunks import Assembler, parse_chunk, parse_inquiry
from fleetfed.shared.wire.decisions import Decisions
from fleetfed.shared.wire.envelope import MessageKind, SignedHeader, decode_signed, parse_header
from fleetfed.shared.wire.messages import (
    Commit,
    Decline,
    Manifest,
    MemberState,
    Need,
    Plan,
    Presence,
    Proposal,
    Receipt,
    Revocations,
    RoundEnd,
)
from fleetfed.shared.wire.presence import check_supported, read_presence
from fleetfed.shared.wire.quarantine import is_quarantine_of, quarantined_by
from fleetfed.shared.wire.results import Results, parse_result_request
from fleetfed.shared.wire.selection import narrow, split_fraction
from fleetfed.shared.wire.topics import (
    CLOUD_SITE,
    BlobTopic,
    Broadcast,
    BroadcastTopic,
    MemberKind,
    MemberTopic,
    SiteTopics,
    Topic,
    Verb,
    parse,
)

_log = logging.getLogger(__name__)

T = TypeVar("T")

_SENDER_FAULT_REASONS: Final = frozenset(
    {
        RejectReason.REVOKED,
        RejectReason.EXPIRED_CERTIFICATE,
        RejectReason.BAD_CERTIFICATE,
        RejectReason.WRONG_ROLE,
        RejectReason.WRONG_SITE,
    }
)
"""Reasons that concern the sender rather than one message. Everything that such a member sends is rejected."""

_OUTDATED_SENDER_REASONS: Final = frozenset({RejectReason.REPLAYED, RejectReason.CONFLICT, RejectReason.BAD_METADATA})
"""If a broadcast is rejected for one of these reasons, its sender may have been restored from a backup."""

_VERBS_WITH_RECEIPT: Final = frozenset({Verb.UPDATE, Verb.DECLINE, Verb.PROPOSE, Verb.REVEAL})
"""Messages that a member repeats until it has a receipt."""


class GatewayReceiver:
    """Verifies messages of the site and of the tier above, and passes them on as events.

    Args:
        verifier: checks signatures and certificates.
        machine: decides whether to receive an update.
        executor: sends receipts and counts rejections.
        relay: receives manifests, chunks and requests for chunks.
        held_messages: sends lost messages back to a coordinator whose state is outdated.
        worker: decodes large messages.
        site, upstream: topics of the site and of the one above.
        gateway: id of this gateway.
        budget: maximum bytes of incomplete messages from members.
        clock: the fleet's time, in unix milliseconds.
        on_event: called with each verified event.
        on_revocations: called with the bytes of a revocation list that took effect.
        on_upstream_restart: called when the node above, or its connection, was restarted.
        on_trust_metadata: called with a bundle of trust metadata; returns whether it is new.
        on_telemetry: called with the id of a device and its telemetry, not yet decoded.
        on_receipt: called for each upstream receipt, with the header hash that it names and its signing time.
        unknown_fields: records the required fields that this software version does not understand.
    """

    def __init__(
        self,
        *,
        verifier: Verifier,
        machine: GatewayMachine,
        executor: InstructionExecutor,
        relay: Relay,
        held_messages: HeldMessages,
        worker: WorkQueue,
        site: SiteTopics,
        upstream: SiteTopics,
        gateway: str,
        budget: int,
        on_event: Callable[[ev.Event], None],
        on_revocations: Callable[[bytes], None],
        on_upstream_restart: Callable[[], None],
        clock: Callable[[], Milliseconds],
        on_receipt: Callable[[bytes, int], None] = lambda _header, _at: None,
        on_trust_metadata: Callable[[bytes], bool] = lambda _: False,
        on_telemetry: Callable[[str, bytes], None] = lambda _device, _payload: None,
        unknown_fields: UnknownFields | None = None,
    ) -> None:
        self._unknown_fields = unknown_fields or UnknownFields(verifier)
        self._on_telemetry = on_telemetry
        self._on_trust_metadata = on_trust_metadata
        self._waiting_broadcasts = PendingBroadcasts()
        self._quarantine_lists: list[bytes] = []
        self._verifier = verifier
        self._machine = machine
        self._executor = executor
        self._relay = relay
        self._held_messages = held_messages
        self._worker = worker
        self._site = site
        self._upstream = upstream
        self._gateway = gateway
        self._on_event = on_event
        self._on_revocations = on_revocations
        self._on_upstream_restart = on_upstream_restart
        self.node: Presence | None = None
        """The last presence of the node above on this connection."""
        self._clock = clock
        self._server = SiteServer(
            verifier,
            clock,
            send_time=lambda recipient, message_id, header: executor.send_receipt(
                recipient.kind, recipient.member, message_id, header, None
            ),
            on_other_format=lambda detail: executor.count_rejection("a presence", RejectReason.UNKNOWN_VERSION, detail),
        )
        self._on_receipt = on_receipt
        self._upstream_session: tuple[int, int] | None = None
        self._updates = MessageReassembler(
            MessageKind.UPDATE,
            verifier,
            admit=self._admit_update,
            budget_bytes=budget,
            recall=lambda _device, header: machine.was_accepted(header),
        )
        self._proposals = MessageReassembler(
            MessageKind.PROPOSE, verifier, admit=self._admit_child, budget_bytes=budget
        )
        self._reveals = MessageReassembler(MessageKind.REVEAL, verifier, admit=self._admit_child, budget_bytes=budget)
        self._commits = Assembler(self._admit_commit)

    def receive(self, topic: str, payload: bytes, *, live: bool = False) -> None:
        """Handle one message. An invalid message is counted and raises no exception.

        Args:
            topic: the message's topic.
            payload: the received bytes.
            live: whether it was published just now, and not retained by the broker.
        """
        log_fields: dict[str, str] = {}
        parsed = None
        try:
            parsed = parse(topic)
            if isinstance(parsed, MemberTopic):
                log_fields = {parsed.kind.name.lower(): parsed.member}
            if parsed.fleet != self._site.fleet:
                raise RemoteProtocolError(RejectReason.WRONG_FLEET, f"the topic belongs to fleet {parsed.fleet}")
            if parsed.site == self._site.site:
                if isinstance(parsed, MemberTopic):
                    self._receive_from_member(parsed, payload, live=live)
            elif parsed.site == self._upstream.site:
                # An empty payload is unsigned, so it must not replace a waiting broadcast.
                if payload and isinstance(parsed, BroadcastTopic) and parsed.what is not Broadcast.TRUST:
                    with (
                        self._waiting_broadcasts.defer_if_premature(topic, payload),
                        self._unknown_fields.reading(parsed.what),
                    ):
                        self._receive_from_upstream(parsed, payload, live=live)
                else:
                    self._receive_from_upstream(parsed, payload, live=live)
            else:
                raise RemoteProtocolError(RejectReason.WRONG_SITE, f"the topic belongs to site {parsed.site}")
        except RemoteProtocolError as error:
            self._executor.count_rejection(topic[:200], error.reason, error.detail, log_fields=log_fields)
            if isinstance(parsed, BroadcastTopic) and error.reason in _OUTDATED_SENDER_REASONS:
                self._held_messages.offer()
        for waiting, message in self._waiting_broadcasts.ready():
            self.receive(waiting, message)
        for parsed, message in self._server.limits.due(self._clock()):
            self.receive(self._site.up(parsed.kind, parsed.member, parsed.verb), message)

    def take_missing(self) -> list[str]:
        """Return the upstream topics to subscribe to again, because a rejected broadcast may depend on them."""
        return [self._upstream.broadcast(broadcast) for broadcast in self._waiting_broadcasts.take_missing()]

    def on_round_over(self) -> None:
        """Drop incomplete messages of the round that is over."""
        for reassembler in (self._updates, self._proposals, self._reveals):
            reassembler.clear()

    def load_revocations(self, path: Path, invited_list: bytes) -> bytes:
        """Apply the newer of the stored revocation list and the identity's. Return the active list; empty for none."""
        active = b""
        if path.exists():
            stored = path.read_bytes()
            if self._verifier.restore_or_wait(stored, now=self._clock()):
                active = stored
            else:
                _log.warning("%s: %s", path, self._verifier.list_problem or "ignored the list of another authority")
        if self._verifier.adopt(invited_list):
            write_atomic(path, invited_list)
            active = invited_list
        return active

    # --- Below ---------------------------------------------------------------------------------------------------

    def _receive_from_member(self, topic: MemberTopic, payload: bytes, *, live: bool) -> None:
        kind = topic.kind
        member = topic.member
        if kind not in (MemberKind.DEVICE, MemberKind.GATEWAY):
            raise RemoteProtocolError(
                RejectReason.WRONG_SITE, f"a gateway does not accept messages from {kind.name.lower()}s"
            )
        self._check_member_limits(topic, payload)
        match topic.verb:
            case Verb.STATE:
                presence = self._server.presence(topic, payload, live=live)
                self._emit_in_order(ev.PresenceArrived(kind=kind, member=member, presence=presence, live=live))
            case Verb.UPDATE if update := parse_result_request(payload):
                self._executor.send_results(member, update)
            case Verb.UPDATE:
                self._on_chunk(self._updates, MemberKind.DEVICE, member, payload, self._on_update_complete)
            case Verb.PROPOSE:
                self._on_chunk(self._proposals, MemberKind.GATEWAY, member, payload, self._on_proposal_complete)
            case Verb.REVEAL:
                self._on_chunk(self._reveals, MemberKind.GATEWAY, member, payload, self._on_reveal_complete)
            case Verb.DECLINE:
                self._on_decline(member, payload)
            case Verb.TELEMETRY:
                self._on_telemetry(member, payload)
            case Verb.DEVICE_COUNT if payload:
                self._on_device_count(topic, payload)
            case Verb.DEVICES if payload:
                devices, certificate = self._server.device_list(topic, payload)
                self._on_event(ev.DeviceListArrived(member=member, devices=devices, serial=certificate.serial))
            case Verb.NEED:
                self._relay.republish(self._server.need(topic, payload))

    def _on_device_count(self, topic: MemberTopic, payload: bytes) -> None:
        try:
            device_count, certificate = self._server.device_count(topic, payload)
        except RemoteProtocolError as error:
            # At every start, the broker redelivers a revoked child's retained messages.
            if error.reason is RejectReason.REVOKED:
                self._on_event(ev.RevokedCountArrived(member=topic.member))
            raise
        self._on_event(ev.DeviceCountArrived(member=topic.member, device_count=device_count, serial=certificate.serial))

    def _check_member_limits(self, topic: MemberTopic, payload: bytes) -> None:
        """Reject a message beyond the member's limits, and answer it if the member waits for a receipt."""
        now = self._clock()
        try:
            self._server.limits.check(topic, payload, now)
        except RemoteProtocolError as error:
            if topic.verb in _VERBS_WITH_RECEIPT and self._server.limits.answer_due(topic, now):
                header = parse_inquiry(payload) or parse_header(
                    payload if topic.verb is Verb.DECLINE else parse_chunk(payload).data
                )
                self._executor.send_receipt(
                    topic.kind, topic.member, header.fields.message_id, header.hash, error.reason, error.detail
                )
            if topic.verb is Verb.STATE and self._machine.members.state(topic.kind, topic.member) is not None:
                # The rejected presence may have been a goodbye, so no round waits for this member.
                self._emit_in_order(ev.PresenceArrived(kind=topic.kind, member=topic.member, presence=None))
            raise

    def _emit_in_order(self, event: ev.Event) -> None:
        """Emit an event after the messages that are still being decoded, so that no goodbye overtakes an update."""
        if self._worker.idle:
            self._on_event(event)
        else:
            self._worker.submit(lambda: None, lambda _: self._on_event(event), small=True)

    def _open(self, payload: bytes, cls: type[T], kind: MessageKind) -> tuple[T, SignedHeader, Certificate]:
        return self._verifier.open(payload, cls, kind=kind, now=self._clock())

    def _admit_update(self, header: SignedHeader, certificate: Certificate, now: Milliseconds) -> bool:
        if certificate.site != self._site.site:
            raise RemoteProtocolError(RejectReason.WRONG_SITE, f"{certificate.id} belongs to site {certificate.site}")
        is_new = self._machine.admit(header, certificate.id, now=now)
        if is_new:
            check_supported(self._machine.members.presence(MemberKind.DEVICE, certificate.id))
        return is_new

    def _admit_child(self, header: SignedHeader, certificate: Certificate, now: Milliseconds) -> bool:
        fields = header.fields
        round_machine = self._machine.round
        if round_machine is None or fields.round != round_machine.record.plan.round:
            reason = RejectReason.LATE if fields.round == self._machine.previous.round else RejectReason.WRONG_ROUND
            raise RemoteProtocolError(reason, f"round {fields.round} is not open")
        child = round_machine.record.children.get(certificate.id)
        if child and fields.message_id == (child.reveal if fields.kind is MessageKind.REVEAL else child.proposal):
            return False
        if fields.kind is MessageKind.REVEAL:
            limit = round_machine.rules.reveal_limit()
        else:
            check_supported(self._machine.members.presence(MemberKind.GATEWAY, certificate.id))
            limit = limits.max_proposal(round_machine.record.plan.quorum.cohort_cap)
        if max(fields.body_size, fields.raw_size) > limit:
            raise RemoteProtocolError(
                RejectReason.TOO_LARGE, f"the message is {fields.raw_size} bytes, but the limit is {limit} bytes"
            )
        return True

    def _on_chunk(
        self,
        reassembler: MessageReassembler,
        kind: MemberKind,
        member: str,
        payload: bytes,
        on_complete: Callable[[CompleteMessage], None],
    ) -> None:
        result = reassembler.feed(member, payload, self._clock())
        match result:
            case None:
                pass
            case CompleteMessage():
                on_complete(result)
            case IncompleteMessage(header, received_bytes):
                reason = RejectReason.INCOMPLETE
                self._executor.send_receipt(
                    kind, member, header.fields.message_id, header.hash, reason, held=received_bytes
                )
            case RepeatedMessage(header) if reassembler is self._proposals:
                assert self._machine.round is not None, "admitted without a round"
                plan = self._machine.round.record.hash
                message_id = header.fields.message_id
                self._on_event(
                    ev.ChildProposalRepeated(member=member, plan=plan, message_id=message_id, header=header.hash)
                )
            case RepeatedMessage(header):
                self._executor.send_stored_receipt(kind, member, header.fields.message_id, header.hash)
            case RejectedMessage(RejectReason.BAD_CERTIFICATE, detail) if self._is_foreign(kind, member, payload):
                raise RemoteProtocolError(RejectReason.BAD_CERTIFICATE, detail)
            case RejectedMessage(reason, detail, header):
                self._reject(kind, member, header, RemoteProtocolError(reason, detail))

    def _is_foreign(self, kind: MemberKind, member: str, payload: bytes) -> bool:
        """Return whether a message has a different certificate from the one in the member's presence.

        On a shared broker, such a message may come from another fleet, so it must not remove the member from the round.
        """
        header = parse_inquiry(payload) or parse_header(parse_chunk(payload).data)
        return self._machine.members.certified_until(kind, member) not in (0, claimed_end(header.certificate))

    def _reject(self, kind: MemberKind, member: str, header: SignedHeader | None, error: RemoteProtocolError) -> None:
        log_fields = {kind.name.lower(): member}
        self._executor.count_rejection(f"message of {member}", error.reason, error.detail, log_fields=log_fields)
        if header is not None:
            self._executor.send_receipt(kind, member, header.fields.message_id, header.hash, error.reason, error.detail)
        round_machine = self._machine.round
        if kind is MemberKind.DEVICE and round_machine is not None:
            # A straggler's update for an earlier round is not an answer to this one.
            is_stale = header is not None and header.fields.round < round_machine.record.plan.round
            if not is_stale:
                round_machine.devices.record_rejection(member, error.reason)
        if error.reason in _SENDER_FAULT_REASONS:
            # Remove the member, or every round would wait for it until the deadline.
            self._on_event(ev.PresenceArrived(kind=kind, member=member, presence=None))

    def _on_update_complete(self, message: CompleteMessage) -> None:
        round_machine = self._machine.round
        header = message.header
        sender = message.certificate
        total = self._executor.total
        assert round_machine is not None, "admitted without a round"
        plan = round_machine.record.hash
        dimension = round_machine.ring.layout.dimension

        def decode() -> ev.UpdateArrived:
            if total is None:
                raise RemoteProtocolError(RejectReason.LATE, "the sum was revealed before the update finished arriving")
            opened = total.open(header, message.body)
            return ev.UpdateArrived(
                member=sender.id,
                serial=sender.serial,
                plan=plan,
                message_id=header.fields.message_id,
                header=header.hash,
                size=header.message_size,
                owner=sender.owner,
                length=total.norm(opened),
                payload=ev.UpdatePayload(header.encode(), message.body, opened),
            )

        self._decode(self._updates, message, decode, values=dimension, size=header.message_size + dimension)

    def _on_decline(self, device: str, payload: bytes) -> None:
        header = parse_header(payload)
        certificate = self._verifier.header(header, kind=MessageKind.DECLINE, now=self._clock(), sender=device)
        try:
            if certificate.site != self._site.site:
                raise RemoteProtocolError(RejectReason.WRONG_SITE, f"{device} belongs to site {certificate.site}")
            decline = decode_signed(Decline, header.fields, memoryview(payload)[header.size :])
        except RemoteProtocolError as error:
            self._reject(MemberKind.DEVICE, device, header, error)
            return
        self._on_event(
            ev.DeclineArrived(
                member=device,
                plan=decline.plan,
                message_id=header.fields.message_id,
                header=header.hash,
                reason=str(decline.reason),
            )
        )

    def _on_proposal_complete(self, message: CompleteMessage) -> None:
        header = message.header
        raw = header.encode() + bytes(message.body)

        def decode() -> ev.ChildProposalArrived:
            proposal = decode_signed(Proposal, header.fields, message.body)
            return ev.ChildProposalArrived(
                member=message.certificate.id,
                plan=proposal.plan,
                message_id=header.fields.message_id,
                header=header.hash,
                members=proposed_members(proposal),
                declined=proposal.declined,
                rejected=proposal.rejected,
                raw=raw,
            )

        self._decode(self._proposals, message, decode, values=len(raw))

    def _on_reveal_complete(self, message: CompleteMessage) -> None:
        round_machine = self._machine.round
        header = message.header
        assert round_machine is not None, "admitted without a round"
        rules = round_machine.rules
        raw = header.encode() + bytes(message.body)

        def decode() -> ev.ChildRevealArrived:
            reveal, partial = rules.open_reveal(header, message.body)
            return ev.ChildRevealArrived(
                member=message.certificate.id,
                plan=reveal.plan,
                commit=reveal.commit,
                message_id=header.fields.message_id,
                header=header.hash,
                count=reveal.count,
                raw=raw,
                partial=partial,
                reason=reveal.reason,
                detail=reveal.detail,
                left_out=reveal.left_out,
            )

        self._decode(self._reveals, message, decode, values=max(round_machine.ring.layout.dimension, len(raw) // 8))

    def _decode(
        self,
        reassembler: MessageReassembler,
        message: CompleteMessage,
        decode: Callable[[], ev.Event],
        *,
        values: int,
        size: int = 0,
    ) -> None:
        """Decode a complete message in the worker, since a large one would block the event loop, and emit the event."""

        def on_decoded(result: ev.Event | RemoteProtocolError) -> None:
            sender = message.certificate
            reassembler.done(sender.id)
            if isinstance(result, RemoteProtocolError):
                kind = MemberKind.DEVICE if sender.role is Role.DEVICE else MemberKind.GATEWAY
                self._reject(kind, sender.id, message.header, result)
            else:
                self._on_event(result)

        self._worker.submit(decode, on_decoded, small=values <= MAX_UPDATE_VALUES_ON_EVENT_LOOP, size=size)

    # --- Above ---------------------------------------------------------------------------------------------------

    def _receive_from_upstream(self, topic: Topic, payload: bytes, *, live: bool) -> None:
        match topic:
            case BlobTopic():
                self._relay.fetcher.chunk(topic, payload)
            case BroadcastTopic(what=Broadcast.RESULTS) if payload:
                results, _, certificate = self._open(payload, Results, MessageKind.RESULTS)
                self._check_node_above(certificate, "results")
                self._on_event(ev.UpstreamResultsArrived(results=results))
            case BroadcastTopic(what=Broadcast.QUARANTINE) if payload:
                # The list is verified later, against the plan that names it.
                self._quarantine_lists = with_unverified(self._quarantine_lists, payload)
                self._waiting_broadcasts.prerequisite_arrived()
            case BroadcastTopic(what=Broadcast.PLAN) if payload:
                self._on_plan(payload)
                if (round_number := parse_header(split_fraction(payload)[0]).fields.round) == self._machine.last_round:
                    self._held_messages.keep_plan(payload)
                elif round_number < self._machine.last_round:
                    self._held_messages.offer()
            case BroadcastTopic(what=Broadcast.MODEL) if payload:
                manifest, _, _ = self._open(payload, Manifest, MessageKind.MANIFEST)
                self._verifier.check_manifest(manifest)
                self._relay.offer(manifest, payload)
            case BroadcastTopic(what=Broadcast.REVOKED) if payload:
                revocations, _, _ = self._open(payload, Revocations, MessageKind.REVOCATIONS)
                if self._verifier.revoke(revocations):
                    self._on_revocations(payload)
                    self._waiting_broadcasts.prerequisite_arrived()
            case BroadcastTopic(what=Broadcast.TRUST) if payload:
                with self._unknown_fields.reading(Broadcast.TRUST):
                    if self._on_trust_metadata(payload):
                        self._waiting_broadcasts.prerequisite_arrived()
                # A coordinator that was restored without its revocation list publishes no list. Only the timestamp in
                # its trust metadata shows that loss.
                if self._verifier.has_newer_list:
                    self._held_messages.offer()
            case BroadcastTopic(what=Broadcast.NODE) if payload:
                self._on_node_presence(read_presence(payload), live=live)
            case MemberTopic(member=self._gateway, verb=Verb.RECEIPT):
                # The receipt that tells the time answers the presence, so it may overtake the trust metadata.
                with self._waiting_broadcasts.defer_if_premature(
                    self._upstream.down(MemberKind.GATEWAY, self._gateway, Verb.RECEIPT), payload
                ):
                    self._on_upstream_receipt(payload)
            case MemberTopic(member=self._gateway, verb=Verb.FETCH):
                self._held_messages.fetch(codec.decode(Need, payload, limit=limits.MAX_SMALL_MESSAGE_BYTES))
            case MemberTopic(member=self._gateway, verb=Verb.DECISIONS):
                self._open(payload, Decisions, MessageKind.DECISIONS)
                self._held_messages.keep_decisions(payload)
            case MemberTopic(member=self._gateway, verb=Verb.COMMIT):
                self._on_commit_chunk(payload)

    def _on_plan(self, payload: bytes) -> None:
        signed, fraction, _ = split_fraction(payload)
        if parse_header(signed).fields.kind is MessageKind.ROUND_END:
            end, header, _ = self._open(payload, RoundEnd, MessageKind.ROUND_END)
            self._on_event(ev.RoundEndArrived(round=end.round, plan=end.plan, raw=payload, signer=header.fields.sender))
            return
        plan, header, _ = self._open(signed, Plan, MessageKind.PLAN)
        self._unknown_fields.in_plan = ""
        self._unknown_fields.require(Broadcast.TRUST, Broadcast.REVOKED)
        # A plan that the owners' policy forbids is neither published at the site nor answered.
        self._verifier.check_plan(plan, now=self._clock())
        quarantined = self._quarantined_by(plan)
        if quarantined is None:
            _log.info("round %d is waiting for its quarantine list from upstream", plan.round)
            self._waiting_broadcasts.keep(self._upstream.broadcast(Broadcast.PLAN), payload)
            return
        self._on_event(
            ev.UpstreamPlanArrived(
                plan=narrow(plan, fraction),
                hash=header.hash,
                raw=payload,
                signer=header.fields.sender,
                quarantined=quarantined,
            )
        )

    def _quarantined_by(self, plan: Plan) -> frozenset[str] | None:
        """Return the devices that a verified plan leaves out, or None if the quarantine list has not arrived."""
        if not plan.eligibility.quarantine:
            return frozenset()
        for index, encoded in enumerate(self._quarantine_lists):
            if is_quarantine_of(plan, encoded):
                # Earlier lists are outdated, but a later one may belong to the next plan.
                del self._quarantine_lists[:index]
                return quarantined_by(plan, encoded)
        return None

    def _on_node_presence(self, presence: Presence, *, live: bool) -> None:
        self.node = presence
        # A different session or time means that the node above, or its connection, was restarted. Messages for it may
        # be lost. The first presence also counts as a restart if it is live: the node then started after this gateway
        # sent its messages, and some brokers deliver retained messages only for exact subscriptions.
        previous_session = self._upstream_session
        self._upstream_session = (presence.session, presence.since)
        can_compare = previous_session is not None or live
        if can_compare and previous_session != self._upstream_session and presence.state is MemberState.READY:
            self._on_upstream_restart()

    def _on_upstream_receipt(self, payload: bytes) -> None:
        receipt, header, certificate = self._open(payload, Receipt, MessageKind.RECEIPT)
        self._check_node_above(certificate, "a receipt")
        self._on_receipt(receipt.header, header.fields.issued_at)
        self._on_event(
            ev.UpstreamReceiptArrived(
                message_id=receipt.message_id, reason=receipt.reason, detail=receipt.detail, held=receipt.held
            )
        )

    def _check_node_above(self, certificate: Certificate, description: str) -> None:
        """Reject a message that only the node of the upstream site may send, if another member signed it.

        Raises:
            RemoteProtocolError: `WRONG_SENDER`.
        """
        role = Role.COORDINATOR if self._upstream.site == CLOUD_SITE else Role.GATEWAY
        if (certificate.role, certificate.site) != (role, self._upstream.site):
            raise RemoteProtocolError(
                RejectReason.WRONG_SENDER,
                f"received {description} from {certificate.id}, which is not the upstream node",
            )

    def _on_commit_chunk(self, payload: bytes) -> None:
        complete = self._commits.feed(payload)
        if complete is not None:
            header, body = complete
            raw = header.encode() + bytes(body)
            commit, _, _ = self._open(raw, Commit, MessageKind.COMMIT)
            self._on_event(commit_event(raw, commit))

    def _admit_commit(self, header: SignedHeader) -> None:
        self._verifier.require_list()
        self._verifier.header(header, kind=MessageKind.COMMIT, now=self._clock())
        if header.message_size > 2 * limits.MAX_PROPOSAL_BYTES:
            raise RemoteProtocolError(RejectReason.TOO_LARGE, f"the commit is too large ({header.message_size} bytes)")
