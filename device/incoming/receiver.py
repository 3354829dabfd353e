"""Turn messages from the broker into verified events: check topic, size, signature and sender, in that order."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from fleetfed.device.incoming.plan_outline import read_outline
from fleetfed.device.incoming.sync import ChunkArrived, ManifestArrived
from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.round.events import (
    CosignArrived,
    Event,
    NodeReady,
    PlanArrived,
    PlanVerdict,
    ReceiptArrived,
    ResultsArrived,
    RoundEnded,
)
from fleetfed.device.storage.records import Answer
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason, RemoteProtocolError, TooOldError
from fleetfed.shared.node.unknown_fields import UnknownFields
from fleetfed.shared.trust.certificates import Certificate, Role, claimed_end
from fleetfed.shared.trust.policy import Policy, PrivacyFloor, check_own_policy, policy_gaps, stricter_floor
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.trust.waiting import RETRYABLE_REASONS, PendingBroadcasts
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.delta import decode_reply
from fleetfed.shared.wire.envelope import MessageKind, SignedHeader, parse_header
from fleetfed.shared.wire.masking import Cosign
from fleetfed.shared.wire.messages import NO_MESSAGE_ID, Manifest, MemberState, Plan, Presence, Receipt, RoundEnd
from fleetfed.shared.wire.presence import read_presence
from fleetfed.shared.wire.results import Results
from fleetfed.shared.wire.revocations import parse_revoked_header
from fleetfed.shared.wire.selection import site_limit, split_fraction, with_site_fraction
from fleetfed.shared.wire.topics import BlobTopic, Broadcast, BroadcastTopic, MemberTopic, Topic, Verb, parse

Message = Event | ManifestArrived | ChunkArrived


@dataclass(frozen=True, slots=True)
class _RevocationNotice:
    """A gateway's notice that list ``version`` revokes ``serial``. ``gateway`` is the gateway's serial number."""

    serial: int
    version: int
    gateway: int


class DeviceReceiver:
    """Verifies messages for one device and turns them into events.

    Args:
        verifier: trusts the fleet's authority.
        certificate: this device's certificate.
        on_revocations: stores the signed bytes of a new revocation list.
        on_revoked: stores the gateway's signed receipt that this device is revoked.
        on_trust_bundle: checks and stores a bundle of trust metadata.
        own_policy: the limits of the device's owner, which apply in addition to the fleet's policy.

    Attributes:
        certificate: the device's certificate. Replace it after a renewal.
        own_policy: the limits of the device's owner, if any.
        node: the gateway's last presence on this connection; None before the first.
        unknown: the fields for which this device is too old.
    """

    def __init__(
        self,
        verifier: Verifier,
        certificate: Certificate,
        *,
        on_revocations: Callable[[bytes], None],
        on_revoked: Callable[[bytes], None] = lambda _: None,
        on_trust_bundle: Callable[[bytes], None] = lambda _: None,
        own_policy: Policy | None = None,
    ) -> None:
        self._verifier = verifier
        self.own_policy = own_policy
        self.certificate = certificate
        self.node: Presence | None = None
        self.unknown = UnknownFields(verifier)
        self._node_serial = 0
        self._node_header: SignedHeader | None = None
        self._on_revocations = on_revocations
        self._on_revoked = on_revoked
        self._on_trust_bundle = on_trust_bundle
        self._notice: _RevocationNotice | None = None
        self._waiting = PendingBroadcasts(Broadcast.REVOKED_SHORT)
        self._last_plan: Plan | None = None
        self._trust_received = False

    def receive(
        self, topic: str, payload: bytes, now: Milliseconds, *, retained: bool = False, answers: Iterable[Answer] = ()
    ) -> Message | None:
        """Verify a message and return its event; None if there is nothing to do.

        Args:
            topic: the message's topic.
            payload: the received bytes.
            now: unix milliseconds.
            retained: whether it is a copy that the broker retained.
            answers: the device's latest answers, which are needed to decode their compacted receipts.

        Raises:
            RemoteProtocolError: the message is rejected.
        """
        parsed_topic = parse(topic)
        if parsed_topic.fleet != self.certificate.fleet:
            raise RemoteProtocolError(RejectReason.WRONG_FLEET, f"the topic belongs to fleet {parsed_topic.fleet}")
        if parsed_topic.site != self.certificate.site:
            raise RemoteProtocolError(RejectReason.WRONG_SITE, f"the topic belongs to site {parsed_topic.site}")
        # An empty payload clears a retained message.
        if not payload and not isinstance(parsed_topic, BlobTopic):
            return None
        if len(payload) > limits.MAX_PACKET_BYTES:
            raise RemoteProtocolError(
                RejectReason.TOO_LARGE, f"the packet on {topic} is too large ({len(payload)} bytes)"
            )
        if isinstance(parsed_topic, BroadcastTopic) and parsed_topic.what is not Broadcast.TRUST:
            try:
                with self._waiting.defer_if_premature(topic, payload), self.unknown.reading(parsed_topic.what):
                    event = self._verify(parsed_topic, payload, now, retained=retained)
            except RemoteProtocolError as error:
                if retained and error.reason is RejectReason.EXPIRED:
                    # This is normal: brokers retain the plan of a round that is over.
                    return None
                raise
            if isinstance(event, PlanArrived):
                verdict = event.verdict
                if verdict.undecided:
                    self._waiting.keep(topic, payload)
                # Refetch trust metadata only if it could help: the owner's policy may forbid the plan of every round.
                if verdict.undecided or verdict.reason is RejectReason.STALE_TRUST:
                    self._waiting.rejected(topic, payload, verdict.reason)
            return event
        if isinstance(parsed_topic, MemberTopic):
            awaited = (Receipt(message_id=answer.message_id, header=answer.header) for answer in answers)
            if (reply := decode_reply(payload, self._node_header, awaited)) is None:
                return None
            # The receipt that tells the time answers the presence, so it may overtake the trust metadata.
            with self._waiting.defer_if_premature(topic, reply):
                return self._verify(parsed_topic, reply, now, retained=retained)
        return self._verify(parsed_topic, payload, now, retained=retained)

    @property
    def node_serial(self) -> int:
        """The serial number of the certificate in the gateway's last signed message; 0 for none or an outdated one."""
        node = self.node
        header = self._node_header
        # An extended certificate keeps its serial number, so only its expiry shows the change.
        if node and header and node.serial == self._node_serial and node.until > (claimed_end(header.certificate) or 0):
            return 0
        return self._node_serial

    @property
    def has_gateway(self) -> bool:
        """Whether a gateway that is not revoked has announced itself. A sleeping one counts."""
        node = self.node
        if node is None or self._verifier.is_revoked(node.serial):
            return False
        return node.state in (MemberState.READY, MemberState.SLEEPING)

    @property
    def is_revoked(self) -> bool:
        """Whether this device's certificate is revoked. A gateway's receipt applies until a newer list arrives."""
        if self._verifier.is_revoked(self.certificate.serial):
            return True
        notice = self._valid_notice()
        return notice is not None and notice.version >= self._verifier.revocations.version

    @property
    def must_ask_if_revoked(self) -> bool:
        """Whether the stored revocation receipt is outdated. A new presence makes the gateway send it again."""
        notice = self._notice
        return notice is not None and notice.serial == self.certificate.serial and not self.is_revoked

    def _valid_notice(self) -> _RevocationNotice | None:
        """Return the gateway's notice, unless it is about an earlier certificate or that gateway is revoked."""
        notice = self._notice
        if notice is None or notice.serial != self.certificate.serial:
            return None
        # A thief of the gateway's key may have named a version that no list will ever reach.
        if self._verifier.is_revoked(notice.gateway):
            return None
        return notice

    def restore_revoked(self, payload: bytes) -> None:
        """Restore a receipt that ``on_revoked`` stored. It is verified as of the time it was issued.

        Raises:
            RemoteProtocolError: it is corrupt.
        """
        issued = parse_header(payload).fields.issued_at
        receipt, _, signer = self._verifier.open(payload, Receipt, kind=MessageKind.RECEIPT, now=issued)
        serial, version = parse_revoked_header(receipt.header)
        self._notice = _RevocationNotice(serial, version, signer.serial)

    def take_ready(self) -> list[tuple[str, bytes]]:
        """Return the topics and payloads of broadcasts to check again after new trust metadata or revocations."""
        return self._waiting.ready()

    def take_missing(self) -> list[Broadcast]:
        """Return the broadcasts to subscribe to again, because a rejected broadcast may depend on them."""
        return self._waiting.take_missing()

    def on_connected(self) -> None:
        """Expect trust metadata again: the broker sends it on every new connection."""
        self._trust_received = False

    def _verify(self, parsed_topic: Topic, payload: bytes, now: Milliseconds, *, retained: bool) -> Message | None:
        verifier = self._verifier
        match parsed_topic:
            case BlobTopic(digest=digest, index=index):
                return ChunkArrived(digest, index, payload)
            case BroadcastTopic(what=Broadcast.MODEL):
                manifest, header, _ = verifier.open(payload, Manifest, kind=MessageKind.MANIFEST, now=now)
                verifier.check_manifest(manifest)
                return ManifestArrived(manifest, header.fields.sender)
            case BroadcastTopic(what=Broadcast.PLAN):
                return self._receive_plan(payload, now)
            case BroadcastTopic(what=Broadcast.COSIGN):
                return self._receive_cosign(payload, now)
            case MemberTopic(member=self.certificate.id, verb=Verb.RECEIPT) if (
                parse_header(payload).fields.kind is not MessageKind.RESULTS
            ):
                receipt, header, signer = verifier.open(payload, Receipt, kind=MessageKind.RECEIPT, now=now)
                self._check_signed_by_gateway(signer, header, "a receipt")
                if receipt.message_id == NO_MESSAGE_ID and receipt.reason is RejectReason.REVOKED:
                    self._receive_revoked(receipt, signer, payload)
                    return None
                return ReceiptArrived(receipt, header.fields.issued_at)
            case (
                BroadcastTopic(what=Broadcast.RESULTS_SHORT)
                | MemberTopic(member=self.certificate.id, verb=Verb.RECEIPT)
            ):
                results, header, signer = verifier.open(payload, Results, kind=MessageKind.RESULTS, now=now)
                self._check_signed_by_gateway(signer, header, "results")
                return ResultsArrived(results)
            case BroadcastTopic(what=Broadcast.NODE):
                self.node = read_presence(payload)
                return NodeReady(retained) if self.node.state is MemberState.READY else None
            case BroadcastTopic(what=Broadcast.REVOKED_SHORT):
                if verifier.revoke(verifier.open_revocations(payload, now=now, short=True)):
                    self._on_revocations(payload)
                    self._waiting.prerequisite_arrived()
            case BroadcastTopic(what=Broadcast.TRUST):
                # Plans stop waiting for a bundle even if this one is rejected or holds nothing new.
                self._trust_received = True
                self._waiting.prerequisite_arrived()
                with self.unknown.reading(Broadcast.TRUST):
                    self._on_trust_bundle(payload)
        return None

    def _receive_revoked(self, receipt: Receipt, signer: Certificate, payload: bytes) -> None:
        serial, version = parse_revoked_header(receipt.header)
        before = self._valid_notice()
        if serial == self.certificate.serial and (before is None or version > before.version):
            self._notice = _RevocationNotice(serial, version, signer.serial)
            self._on_revoked(payload)

    def _receive_plan(self, payload: bytes, now: Milliseconds) -> PlanArrived | RoundEnded:
        payload, _, fraction = split_fraction(payload)
        header = parse_header(payload)
        if header.fields.kind is MessageKind.ROUND_END:
            end, _, _ = self._verifier.open(payload, RoundEnd, kind=MessageKind.ROUND_END, now=now)
            return RoundEnded(end)
        verdict = None
        try:
            plan, _, _ = self._verifier.open(payload, Plan, kind=MessageKind.PLAN, now=now)
            self.unknown.in_plan = ""
        except TooOldError as error:
            # The outline can be trusted, because this error is raised only after the signature was verified.
            plan = read_outline(payload)
            verdict = PlanVerdict(reason=error.reason, detail=error.detail)
            self.unknown.in_plan = error.unknown
        if not plan.opened <= plan.deadline <= plan.expires:
            raise RemoteProtocolError(
                RejectReason.MALFORMED, f"the plan for round {plan.round} must satisfy `opened <= deadline <= expires`"
            )
        if fraction is not None:
            # A plan with a verdict will be declined, which is always safe, so the site's fraction is not capped.
            limit = 1.0 if verdict else site_limit(plan, header.hash, self.certificate.site)
            plan = with_site_fraction(plan, min(fraction, limit))
        signed = SignedPlan(plan, header.hash, header.fields.sender)
        return PlanArrived(signed, verdict or self.check_plan(signed, now))

    def _receive_cosign(self, payload: bytes, now: Milliseconds) -> CosignArrived:
        cosign, header, signer = self._verifier.open(payload, Cosign, kind=MessageKind.COSIGN, now=now)
        self._check_signed_by_gateway(signer, header, "a cosignature")
        # Imported late, so that a device in plain rounds does not hold it in memory.
        from fleetfed.device.modes.secure import check_key
        from fleetfed.shared.secure.box import Recipient

        check_key(cosign.seal_key, Recipient.GATEWAY)
        return CosignArrived(
            round=header.fields.round, plan=cosign.plan, seal_key=cosign.seal_key, expires=header.fields.expires_at
        )

    def policy_gaps(self) -> list[str]:
        """Return the ways in which the policy allows less privacy than the last accepted plan uses."""
        plan = self._last_plan
        if plan is None:
            return []
        return policy_gaps(self._verifier.policy, plan.secure, plan.privacy)

    @property
    def floor(self) -> PrivacyFloor | None:
        """The stricter values of the fleet's and the owner's privacy floors; None if neither has one."""
        return stricter_floor(self._verifier.policy.privacy, self.own_policy.privacy if self.own_policy else None)

    def check_plan(self, signed: SignedPlan, now: Milliseconds) -> PlanVerdict:
        """Check a verified plan against the fleet's policy and the owner's, and the keys that it names."""
        own_policy = self.own_policy
        floor = self.floor
        try:
            if self.is_revoked:
                detail = f"the certificate of {self.certificate.id} is revoked. Run `fleetfed join --replace`"
                raise RemoteProtocolError(RejectReason.REVOKED, detail)
            self.unknown.require(Broadcast.TRUST, Broadcast.REVOKED_SHORT, Broadcast.MODEL)
            self._verifier.check_plan(signed.plan, now=now)
            if own_policy is not None:
                check_own_policy(signed.plan, own_policy)
            signed.mode.privacy.check()
            self._last_plan = signed.plan
            signed.mode.secrecy.check_keys()
            return PlanVerdict(floor=floor)
        except RemoteProtocolError as error:
            undecided = (
                error.reason in RETRYABLE_REASONS or isinstance(error, TooOldError)
            ) and not self._trust_received
            # Brokers deliver topics in any order, so the required revocation list may arrive after the plan.
            if error.reason is RejectReason.STALE_TRUST and self._verifier.lacks_list:
                undecided = True
            return PlanVerdict(reason=error.reason, detail=error.detail, floor=floor, undecided=undecided)

    def _check_signed_by_gateway(self, certificate: Certificate, header: SignedHeader, description: str) -> None:
        """Check that the signer is a gateway of the device's own site, and remember its certificate.

        Raises:
            RemoteProtocolError: `WRONG_ROLE` or `WRONG_SITE`.
        """
        if certificate.role is not Role.GATEWAY:
            raise RemoteProtocolError(
                RejectReason.WRONG_ROLE, f"received {description} from {certificate.id}, which is not a gateway"
            )
        if certificate.site != self.certificate.site:
            raise RemoteProtocolError(
                RejectReason.WRONG_SITE,
                f"received {description} from a gateway at a different site ({certificate.site})",
            )
        self._node_serial = certificate.serial
        self._node_header = header
