"""The site server applies the same rules at a gateway and at the coordinator."""

from __future__ import annotations

from dataclasses import replace

import msgpack
import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.node.fleet_clock import CLOCK_TOLERANCE_MS
from fleetfed.shared.node.member_limits import MAX_BURST_MESSAGES
from fleetfed.shared.node.site import SiteServer
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.version import FORMAT_VERSION
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.devices import DeviceList
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import DeviceCount, MemberState, Need, Presence
from fleetfed.shared.wire.topics import MemberKind, MemberTopic, SiteTopics, Verb, parse

FLEET = SignedFleet()
READY = Presence(state=MemberState.READY, session=1, since=FLEET.now, software="gateway")


def topic(kind: MemberKind, verb: Verb, member: str = "m-1") -> MemberTopic:
    parsed = parse(SiteTopics(FLEET.name, "north").up(kind, member, verb))
    assert isinstance(parsed, MemberTopic)
    return parsed


class Site:
    def __init__(self) -> None:
        self.told_the_time: list[str] = []
        self.warnings: list[str] = []
        self.server = SiteServer(
            FLEET.identity("g-north", Role.GATEWAY, "north").verifier(),
            lambda: FLEET.now,
            send_time=lambda to, *_: self.told_the_time.append(to.member),
            on_other_format=self.warnings.append,
        )

    def presence(self, said: Presence, *, kind: MemberKind = MemberKind.GATEWAY, live: bool = True) -> Presence | None:
        return self.server.presence(topic(kind, Verb.STATE), codec.encode(said), live=live)

    def report(self, verb: Verb, *, sequence: int, age: int, gateway: str = "g-south") -> None:
        identity = FLEET.identity(gateway, Role.GATEWAY, "south")
        signer = identity.signer(sequence=lambda: sequence, randomness=FLEET.randomness)
        where, now = topic(MemberKind.GATEWAY, verb, gateway), FLEET.now - age
        if verb is Verb.DEVICES:
            self.server.device_list(where, signer.sign(MessageKind.DEVICES, DeviceList(), now=now).encode())
        else:
            count = DeviceCount(site="south", level=0, devices=2, ready=2, sleeping=0, lost=0)
            self.server.device_count(where, signer.sign(MessageKind.DEVICE_COUNT, count, now=now).encode())


@pytest.mark.parametrize(
    ("offset", "live", "told"),
    [(CLOCK_TOLERANCE_MS, True, False), (CLOCK_TOLERANCE_MS + 1, True, True), (CLOCK_TOLERANCE_MS + 1, False, False)],
)
def test_clock_reply_is_sent_only_for_live_presence_with_clock_skew(offset: int, live: bool, told: bool) -> None:
    site = Site()
    assert site.presence(replace(READY, since=FLEET.now - offset), live=live) is not None
    assert site.told_the_time == ["m-1"] * told


def test_presence_with_expired_certificate_is_treated_as_cleared() -> None:
    assert Site().presence(replace(READY, until=FLEET.now - 1)) is None


def test_member_with_different_format_version_is_reported_as_not_ready() -> None:
    site, payload = Site(), msgpack.packb({"format": FORMAT_VERSION + 1, "state": "ready", "session": 1})
    presence = site.server.presence(topic(MemberKind.DEVICE, Verb.STATE), payload, live=True)
    assert presence is not None
    assert presence.state is MemberState.NOT_READY
    assert [f"format {FORMAT_VERSION + 1}" in warning for warning in site.warnings] == [True]


def test_each_requested_chunk_counts_against_the_rate_limit() -> None:
    server, need = Site().server, Need(digest=bytes(32), missing=tuple(range(50)))
    request = topic(MemberKind.DEVICE, Verb.NEED), codec.encode(need)
    for _ in range(MAX_BURST_MESSAGES // 50 + 1):
        assert server.need(*request) == need
    with pytest.raises(RemoteProtocolError) as caught:
        server.need(*request)
    assert caught.value.reason is RejectReason.OVERLOADED


@pytest.mark.parametrize("verb", [Verb.DEVICE_COUNT, Verb.DEVICES])
@pytest.mark.parametrize("age", [0, 30_000])
def test_report_that_is_redelivered_after_a_later_one_is_rejected(verb: Verb, age: int) -> None:
    site = Site()
    site.report(verb, sequence=14, age=age)
    site.report(verb, sequence=35, age=0)
    with pytest.raises(RemoteProtocolError) as caught:
        site.report(verb, sequence=14, age=age)
    assert caught.value.reason is RejectReason.REPLAYED


@pytest.mark.parametrize(
    ("sequence", "age"),
    [pytest.param(35, 10, id="copy"), pytest.param(36, 20, id="clock-set-back"), pytest.param(1, 0, id="state-lost")],
)
def test_report_that_is_not_older_by_both_sequence_and_time_is_accepted(sequence: int, age: int) -> None:
    site = Site()
    site.report(Verb.DEVICE_COUNT, sequence=35, age=10)
    site.report(Verb.DEVICE_COUNT, sequence=sequence, age=age)


def test_later_report_does_not_block_another_topic_or_a_replaced_key() -> None:
    site = Site()
    site.report(Verb.DEVICE_COUNT, sequence=35, age=0)
    site.report(Verb.DEVICES, sequence=1, age=10)
    site.report(Verb.DEVICE_COUNT, sequence=1, age=10, gateway="g-east")
    del FLEET.identities["g-south"]
    site.report(Verb.DEVICE_COUNT, sequence=1, age=10)


def test_report_from_a_clock_that_was_ahead_does_not_block_a_gateway_that_lost_its_state() -> None:
    site = Site()
    site.report(Verb.DEVICE_COUNT, sequence=35, age=-2 * CLOCK_TOLERANCE_MS)
    site.report(Verb.DEVICE_COUNT, sequence=1, age=0)
