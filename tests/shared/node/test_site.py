"""The site server applies the same rules at a gateway and at the coordinator."""

from __future__ import annotations

from dataclasses import replace

import msgpack
import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.node.fleet_clock import TOLERANCE
from fleetfed.shared.node.member_limits import BURST
from fleetfed.shared.node.site import SiteServer
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.version import FORMAT
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import MemberState, Need, Presence
from fleetfed.shared.wire.topics import MemberKind, MemberTopic, SiteTopics, Verb, parse

FLEET = SignedFleet()
READY = Presence(state=MemberState.READY, session=1, since=FLEET.now, software="gateway")


def topic(kind: MemberKind, verb: Verb) -> MemberTopic:
    parsed = parse(SiteTopics(FLEET.name, "north").up(kind, "m-1", verb))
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


@pytest.mark.parametrize(
    ("offset", "live", "told"), [(TOLERANCE, True, False), (TOLERANCE + 1, True, True), (TOLERANCE + 1, False, False)]
)
def test_clock_reply_is_sent_only_for_live_presence_with_clock_skew(offset: int, live: bool, told: bool) -> None:
    site = Site()
    assert site.presence(replace(READY, since=FLEET.now - offset), live=live) is not None
    assert site.told_the_time == ["m-1"] * told


def test_presence_with_expired_certificate_is_treated_as_cleared() -> None:
    assert Site().presence(replace(READY, until=FLEET.now - 1)) is None


def test_member_with_different_format_version_is_reported_as_not_ready() -> None:
    site, payload = Site(), msgpack.packb({"format": FORMAT + 1, "state": "ready", "session": 1})
    presence = site.server.presence(topic(MemberKind.DEVICE, Verb.STATE), payload, live=True)
    assert presence is not None
    assert presence.state is MemberState.NOT_READY
    assert [f"format {FORMAT + 1}" in warning for warning in site.warnings] == [True]


def test_each_requested_chunk_counts_against_the_rate_limit() -> None:
    server, need = Site().server, Need(digest=bytes(32), missing=tuple(range(50)))
    request = topic(MemberKind.DEVICE, Verb.NEED), codec.encode(need)
    for _ in range(BURST // 50 + 1):
        assert server.need(*request) == need
    with pytest.raises(RemoteProtocolError) as caught:
        server.need(*request)
    assert caught.value.reason is RejectReason.OVERLOADED
