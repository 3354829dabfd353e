"""Presence, stale wills and the device count."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.gateway.members.site import Members
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.node.fleet_clock import FleetClock
from fleetfed.shared.node.presence import OwnPresence
from fleetfed.shared.trust.certificates import Certificate, Role
from fleetfed.shared.version import VERSION, version_of
from fleetfed.shared.wire.messages import DeviceCount, MemberState, Presence
from fleetfed.shared.wire.presence import read_presence
from fleetfed.shared.wire.topics import MemberKind

CERTIFICATE = Certificate(
    serial=7, role=Role.DEVICE, fleet="demo", id="d", site="north", not_before=0, not_after=1, public_key=bytes(32)
)


def ready(session: int = 1, serial: int = 0) -> Presence:
    return Presence(state=MemberState.READY, session=session, since=5, software="device 1", serial=serial)


def lost(session: int = 1, serial: int = 0) -> Presence:
    return Presence(state=MemberState.LOST, session=session, serial=serial)


def test_will_from_a_previous_session_is_rejected_as_replayed() -> None:
    members = Members()
    members.take_presence(MemberKind.DEVICE, "d", ready(1), now=0)
    members.take_presence(MemberKind.DEVICE, "d", ready(2), now=0)
    with pytest.raises(RemoteProtocolError) as caught:
        members.take_presence(MemberKind.DEVICE, "d", lost(1), now=0)
    assert caught.value.reason is RejectReason.REPLAYED
    assert members.state(MemberKind.DEVICE, "d") is MemberState.READY
    assert members.take_presence(MemberKind.DEVICE, "d", lost(2), now=9)
    assert members.state(MemberKind.DEVICE, "d") is MemberState.LOST


def test_a_late_will_of_an_earlier_connection_of_the_same_process_is_stale() -> None:
    own, members = OwnPresence(CERTIFICATE, FleetClock(CERTIFICATE), software="device 1"), Members()

    def take(payload: bytes) -> MemberState | None:
        members.take_presence(MemberKind.DEVICE, "d", read_presence(payload), now=0)
        return members.state(MemberKind.DEVICE, "d")

    first = own.will()
    assert take(own.ready()) is MemberState.READY
    second = own.will()
    assert take(own.ready()) is MemberState.READY
    with pytest.raises(RemoteProtocolError) as caught:
        take(first)
    assert caught.value.reason is RejectReason.REPLAYED
    # An attempt that fails does not make the will of the last connection stale.
    own.will()
    assert take(second) is MemberState.LOST


def test_will_preserves_the_software_version_from_the_ready_presence() -> None:
    members = Members()
    members.take_presence(MemberKind.DEVICE, "d", ready(), now=0)
    members.take_presence(MemberKind.DEVICE, "d", lost(), now=9)
    ((name, member),) = members.devices()
    assert (name, member.state, member.presence.since, member.presence.software) == (
        "d",
        MemberState.LOST,
        9,
        "device 1",
    )


def test_member_summary_keeps_the_clock_offset_of_a_lost_device() -> None:
    members = Members()
    members.take_presence(MemberKind.DEVICE, "d", replace(ready(), clock_offset=-1_200_000), now=0)
    members.take_presence(MemberKind.DEVICE, "d", lost(), now=9)
    ((_, summary),) = members.devices()
    assert summary.presence.clock_offset == -1_200_000


def test_duplicate_identity_is_distinguished_from_repeated_restarts() -> None:
    members = Members()

    def contested(*sessions: int) -> int:
        for now, session in enumerate(sessions, start=1):
            members.take_presence(MemberKind.DEVICE, "d", ready(session), now=now)
        ((_, summary),) = members.devices()
        return summary.contest.at

    assert not contested(1, 2, 3, 4, 5, 6)
    # What a broker repeats to a gateway that had confirmed nothing.
    assert not contested(7, 8, 7, 8)
    assert contested(7) == 1


def test_not_ready_device_is_not_invited_and_its_problem_is_reported() -> None:
    members = Members()
    members.take_presence(MemberKind.DEVICE, "d", ready(), now=0)
    stuck = Presence(state=MemberState.NOT_READY, session=1, since=7, software="device 1", problem="data_missing")
    assert members.take_presence(MemberKind.DEVICE, "d", stuck, now=9)
    assert members.take_presence(MemberKind.DEVICE, "d", replace(stuck, problem="data_unfit"), now=9)
    assert list(members.present(MemberKind.DEVICE)) == []
    ((_, summary),) = members.devices()
    assert (summary.state, summary.presence.problem) == (MemberState.NOT_READY, "data_unfit")
    members.take_presence(MemberKind.DEVICE, "d", ready(), now=10)
    ((_, summary),) = members.devices()
    assert (summary.state, summary.presence.problem) == (MemberState.READY, "")


def test_repeated_presence_or_removal_is_not_reported_as_a_change() -> None:
    members = Members()
    assert members.take_presence(MemberKind.DEVICE, "d", ready(), now=0)
    assert not members.take_presence(MemberKind.DEVICE, "d", ready(), now=1)
    assert members.remove(MemberKind.DEVICE, "d")
    assert not members.remove(MemberKind.DEVICE, "d")


def test_only_ready_and_sleeping_members_are_invited() -> None:
    members = Members()
    for state in MemberState:
        members.take_presence(MemberKind.DEVICE, str(state), Presence(state=state, session=1), now=0)
        members.take_presence(MemberKind.GATEWAY, str(state), Presence(state=state, session=1), now=0)
    assert set(members.present(MemberKind.DEVICE)) == {"ready", "sleeping"}
    assert set(members.present(MemberKind.GATEWAY)) == {"ready", "sleeping"}


@pytest.mark.parametrize("list_first", [False, True])
def test_member_with_a_revoked_certificate_is_neither_invited_nor_counted(list_first: bool) -> None:
    members = Members()
    if list_first:
        assert members.revoke(frozenset({7})) == []
    for kind in (MemberKind.DEVICE, MemberKind.GATEWAY):
        assert members.take_presence(kind, "out", ready(serial=7), now=0) is not list_first
        members.take_presence(kind, "in", ready(serial=8), now=0)
    if not list_first:
        members.take_device_count("out", below(), now=0)
        assert members.revoke(frozenset({7})) == [(MemberKind.DEVICE, "out"), (MemberKind.GATEWAY, "out")]
    assert list(members.present(MemberKind.DEVICE)) == list(members.present(MemberKind.GATEWAY)) == ["in"]
    device_count = members.device_count("north", model_version=0, round=0, answered=0, expected=0)
    assert (device_count.devices, [name for name, _ in members.devices()]) == (1, ["in"])
    assert members.revoke(frozenset({7})) == []


def test_presence_without_a_serial_is_unaffected_by_revocation() -> None:
    members = Members()
    members.take_presence(MemberKind.DEVICE, "d", ready(), now=0)
    assert members.revoke(frozenset({0, 7})) == []
    assert not members.take_presence(MemberKind.DEVICE, "d", ready(), now=1)
    assert list(members.present(MemberKind.DEVICE)) == ["d"]


def test_revoked_member_can_rejoin_with_a_new_certificate() -> None:
    members = Members()
    members.take_presence(MemberKind.DEVICE, "d", ready(1, serial=7), now=0)
    members.revoke(frozenset({7}))
    assert members.take_presence(MemberKind.DEVICE, "d", ready(2, serial=8), now=1)
    with pytest.raises(RemoteProtocolError) as caught:
        members.take_presence(MemberKind.DEVICE, "d", lost(1, serial=7), now=2)
    assert caught.value.reason is RejectReason.REPLAYED
    assert list(members.present(MemberKind.DEVICE)) == ["d"]


def test_will_with_an_old_serial_does_not_undo_a_certificate_renewal() -> None:
    members = Members()
    members.take_presence(MemberKind.DEVICE, "d", ready(serial=7), now=0)
    assert members.take_presence(MemberKind.DEVICE, "d", ready(serial=8), now=1), "a new certificate is news"
    members.take_presence(MemberKind.DEVICE, "d", lost(serial=7), now=2)
    assert members.revoke(frozenset({7})) == []
    assert members.revoke(frozenset({7, 8})) == [(MemberKind.DEVICE, "d")]


def test_revoked_members_do_not_count_toward_the_member_limit() -> None:
    members = Members(limit=1)
    members.revoke(frozenset({7}))
    members.take_presence(MemberKind.DEVICE, "a", ready(serial=7), now=0)
    assert members.take_presence(MemberKind.DEVICE, "b", ready(serial=8), now=0)
    assert not members.take_presence(MemberKind.DEVICE, "c", ready(serial=7), now=0), "nor is it rejected by the limit"


_SAID = st.builds(
    Presence,
    state=st.sampled_from((MemberState.READY, MemberState.SLEEPING, MemberState.DISCONNECTED)),
    session=st.just(1),
    serial=st.integers(0, 4),
)


@pytest.mark.long
@given(st.lists(st.integers(0, 4) | st.tuples(st.sampled_from("ab"), st.none() | _SAID), max_size=20))
def test_revoked_members_are_never_invited_in_any_event_order(
    steps: list[int | tuple[str, Presence | None]],
) -> None:
    members, revoked, last = Members(), frozenset[int](), dict[str, Presence]()
    for step in steps:
        if isinstance(step, int):
            revoked |= {step}
            members.revoke(revoked)
            continue
        name, said = step
        if said is None:
            last.pop(name, None)
            members.remove(MemberKind.DEVICE, name)
        else:
            last[name] = said
            members.take_presence(MemberKind.DEVICE, name, said, now=0)
    there = {name: said.state for name, said in last.items() if said.serial == 0 or said.serial not in revoked}
    assert dict(members.states(MemberKind.DEVICE)) == there
    awaited = {name for name, state in there.items() if state in (MemberState.READY, MemberState.SLEEPING)}
    assert set(members.present(MemberKind.DEVICE)) == awaited


def test_more_members_than_the_limit_are_rejected() -> None:
    members = Members(limit=2)
    for name in ("a", "b"):
        members.take_presence(MemberKind.DEVICE, name, ready(), now=0)
    with pytest.raises(RemoteProtocolError) as caught:
        members.take_presence(MemberKind.DEVICE, "c", ready(), now=0)
    assert caught.value.reason is RejectReason.OVERLOADED


def below(level: int = 0, **changes: Any) -> DeviceCount:
    counts: dict[str, Any] = {"devices": 3, "ready": 2, "sleeping": 1, "lost": 0, **changes}
    return DeviceCount(site="south", level=level, **counts)


def test_gateway_level_is_one_above_its_highest_child() -> None:
    members = Members()
    assert members.level == 0
    members.take_presence(MemberKind.GATEWAY, "g", ready(), now=0)
    assert members.level == 1
    members.take_device_count("g", below(level=2), now=0)
    assert members.level == 3


def test_the_device_count_counts_the_whole_subtree() -> None:
    members = Members()
    members.take_presence(MemberKind.DEVICE, "d", ready(), now=0)
    for name in ("g-1", "g-2"):
        members.take_presence(MemberKind.GATEWAY, name, ready(), now=0)
    members.take_device_count("g-1", below(round=4, answered=1, expected=3), now=0)
    members.take_device_count("g-2", below(round=3, answered=9, expected=9), now=0)
    device_count = members.device_count("north", model_version=2, round=4, answered=1, expected=1)
    assert (device_count.devices, device_count.ready, device_count.sleeping, device_count.lost) == (7, 5, 2, 0)
    assert (device_count.answered, device_count.expected) == (2, 4)


def test_the_device_count_counts_devices_that_rest_or_are_not_ready() -> None:
    members = Members()
    members.take_presence(
        MemberKind.DEVICE, "d", Presence(state=MemberState.RESTING, session=1, problem="power"), now=0
    )
    members.take_presence(
        MemberKind.DEVICE, "e", Presence(state=MemberState.NOT_READY, session=1, problem="data"), now=0
    )
    members.take_presence(MemberKind.GATEWAY, "g-1", ready(), now=0)
    members.take_device_count("g-1", below(resting=2, not_ready=1), now=0)
    device_count = members.device_count("north", model_version=2, round=0, answered=0, expected=0)
    assert (device_count.ready, device_count.resting, device_count.not_ready) == (2, 3, 2)


def test_device_count_reports_a_lost_gateway_and_counts_its_devices_as_lost() -> None:
    members = Members()
    for name in ("g-1", "g-2"):
        members.take_presence(MemberKind.GATEWAY, name, ready(), now=0)
        members.take_device_count(name, below(), now=0)
    members.take_presence(MemberKind.GATEWAY, "g-2", Presence(state=MemberState.LOST, session=ready().session), now=1)
    device_count = members.device_count("north", model_version=2, round=0, answered=0, expected=0)
    assert (device_count.devices, device_count.ready, device_count.sleeping, device_count.lost) == (6, 2, 1, 3)
    assert [(report.path, report.state) for report in device_count.sites] == [(("g-1",), "ready"), (("g-2",), "lost")]


def test_the_retained_will_of_a_gateway_may_arrive_after_its_device_count() -> None:
    members = Members()
    members.take_device_count("g", Members().device_count("s", model_version=1, round=0, answered=0, expected=0), now=0)
    members.take_presence(MemberKind.GATEWAY, "g", lost(7, serial=3), now=0)
    assert members.revoke(frozenset({3})) == [(MemberKind.GATEWAY, "g")]


def test_the_device_count_has_the_oldest_version_below_it_also_of_an_absent_device() -> None:
    members = Members()

    def oldest():
        return members.device_count("north", model_version=0, round=0, answered=0, expected=0).oldest_version

    members.take_presence(MemberKind.DEVICE, "d", replace(ready(), software="fleetfed-device 99.0.1"), now=0)
    assert oldest() == version_of(VERSION)
    members.take_presence(MemberKind.DEVICE, "e", replace(ready(), software="fleetfed-device 0.4.0"), now=0)
    members.take_presence(MemberKind.DEVICE, "e", lost(), now=0)
    assert oldest() == (0, 4)
    members.remove(MemberKind.DEVICE, "e")
    members.take_presence(MemberKind.GATEWAY, "g", replace(ready(), software="fleetfed-gateway 0.4.0"), now=0)
    assert oldest() == (0, 4)
    members.take_presence(MemberKind.DEVICE, "d", replace(ready(), software="unknown"), now=0)
    assert oldest() == ()
