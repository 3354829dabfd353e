"""Verify the reports that members send to their site's node, whether a gateway or the coordinator. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.node.fleet_clock import CLOCK_TOLERANCE_MS, clock_answer
from fleetfed.shared.node.member_limits import MemberLimits
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.devices import DeviceList
from fleetfed.shared.wire.envelope import Digest, HeaderFields, MessageId, MessageKind, check_body, parse_header
from fleetfed.shared.wire.messages import DeviceCount, Need, Presence
from fleetfed.shared.wire.presence import format_mismatch, read_member_presence
from fleetfed.shared.wire.topics import MemberTopic


class SiteServer:
    """Verifies presence, device counts, device lists and requests for chunks.

    Every method takes a message's topic and payload, and raises `RemoteProtocolError` if the message is invalid.

    Args:
        verifier: checks signatures and certificates.
        clock: returns the fleet's time, in unix milliseconds.
        send_time: sends a receipt for a message id and hash to a member whose clock is wrong (`FleetClock`).
        on_other_format: called with a message for operators about a member that runs an incompatible version.

    Attributes:
        limits: the rate limits of the members. The node checks each message against them first.
    """

    def __init__(
        self,
        verifier: Verifier,
        clock: Callable[[], int],
        *,
        send_time: Callable[[MemberTopic, MessageId, Digest], None],
        on_other_format: Callable[[str], None],
    ) -> None:
        self._verifier = verifier
        self._clock = clock
        self._send_time = send_time
        self._on_other_format = on_other_format
        self._latest: dict[MemberTopic, HeaderFields] = {}
        self.limits = MemberLimits()

    def presence(self, topic: MemberTopic, payload: bytes, *, live: bool) -> Presence | None:
        """Return a member's presence; None if it is cleared or outdated.

        Only a ``live`` message, not a retained copy, shows whether the member's clock is wrong.
        """
        now = self._clock()
        presence = read_member_presence(payload) if payload else None
        if mismatch := format_mismatch(topic.member, presence):
            self._on_other_format(mismatch)
        if presence is not None and presence.is_outdated(now):
            presence = None
        if presence is not None and live and (answer := clock_answer(payload, presence, now=now)):
            self._send_time(topic, *answer)
        return presence

    def device_count(self, topic: MemberTopic, payload: bytes) -> tuple[DeviceCount, Certificate]:
        """Return a gateway's device count and its certificate."""
        count, header, certificate = self._verifier.open(
            payload, DeviceCount, kind=MessageKind.DEVICE_COUNT, now=self._clock(), sender=topic.member
        )
        if count.site != certificate.site:
            raise RemoteProtocolError(
                RejectReason.WRONG_SITE, f"{topic.member} sent a device count for a different site ({count.site})"
            )
        self._check_order(topic, header.fields)
        return count, certificate

    def check_device_list(self, topic: MemberTopic, payload: bytes) -> HeaderFields:
        """Verify that a device list is the gateway's latest, without the cost of decoding it. Return its header."""
        header = parse_header(payload)
        self._verifier.header(header, kind=MessageKind.DEVICES, now=self._clock(), sender=topic.member)
        check_body(header.fields, memoryview(payload)[header.size :])
        self._check_order(topic, header.fields)
        return header.fields

    def device_list(self, topic: MemberTopic, payload: bytes) -> tuple[DeviceList, Certificate]:
        """Return a gateway's device list and its certificate."""
        devices, header, certificate = self._verifier.open(
            payload, DeviceList, kind=MessageKind.DEVICES, now=self._clock(), sender=topic.member
        )
        self._check_order(topic, header.fields)
        return devices, certificate

    def need(self, topic: MemberTopic, payload: bytes) -> Need:
        """Return a request for missing chunks. Each chunk counts against the member's rate limit."""
        need = codec.decode(Need, payload, limit=limits.MAX_SMALL_MESSAGE_BYTES)
        self.limits.spend(topic, len(need.missing), self._clock())
        return need

    def _check_order(self, topic: MemberTopic, report: HeaderFields) -> None:
        """Record a verified report, or reject it as `REPLAYED` if a later one has arrived.

        A broker may redeliver a message after later ones. A gateway reports only changes, so the old report would stay
        in effect.
        """
        latest = self._latest.get(topic, report)
        # Neither field suffices alone: a clock can be set back, and a gateway that lost its state counts from 1.
        is_older = report.sequence < latest.sequence and report.issued_at <= latest.issued_at
        # A report from a clock that was ahead must not block those that follow the clock's correction.
        is_comparable = report.sender == latest.sender and latest.issued_at <= self._clock() + CLOCK_TOLERANCE_MS
        if is_older and is_comparable:
            raise RemoteProtocolError(RejectReason.REPLAYED, f"a later report from {topic.member} has already arrived")
        self._latest[topic] = report
