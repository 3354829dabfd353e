"""Covers gateway/members/device_list.py: the contents of the device list, and its allowance of the uplink."""

from __future__ import annotations

import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.gateway.members.device_list import BUDGET_BYTES_PER_SECOND, MAX_BURST_BYTES, DeviceListing, Outcomes
from fleetfed.gateway.members.site import Members
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.compression import compress
from fleetfed.shared.wire.devices import MAX_LABEL_CHARACTERS_PER_DEVICE, DeviceList, DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.messages import MemberState, Plan, Presence
from fleetfed.shared.wire.topics import MemberKind

NOW = 1_800_000_000_000


def site(count: int, **changes: object) -> tuple[Members, DeviceListing]:
    members = Members()
    for number in range(count):
        presence = Presence(state=MemberState.READY, session=number, since=NOW + number, **changes)  # type: ignore[arg-type]
        members.take_presence(MemberKind.DEVICE, f"d-{number:05}", presence, now=NOW)
    return members, DeviceListing("north", members)


def plan() -> Plan:
    return SignedFleet().plan(1)[0]


def test_device_list_entry_includes_last_round_outcome_and_labels() -> None:
    _, listing = site(2, labels={"class": "pi5"}, software="device 1", held_back="model_worse")
    listing.record_answer("d-00000", NOW + 5_999)
    outcomes: Outcomes = {"d-00000": (DeviceOutcome.DECLINED, "busy"), "gone": (DeviceOutcome.SILENT, "")}
    listing.take_outcomes(plan(), outcomes, NOW)
    first, second = listing.build(NOW + 10_000).devices
    assert (first.round, first.outcome, first.reason) == (1, DeviceOutcome.DECLINED, "busy")
    assert (first.heard, first.labels, first.software) == (NOW + 5_000, {"class": "pi5"}, "device 1")
    assert first.held_back == "model_worse"
    assert (second.round, second.outcome) == (0, DeviceOutcome.NONE)


def test_labels_beyond_the_size_limit_are_omitted() -> None:
    _, listing = site(1, labels={"a": "x" * 300, "b": "y" * 300})
    listing.schedule(NOW)
    (device,) = listing.build(NOW + 10_000).devices
    assert device.labels == {"a": "x" * 300}
    assert sum(map(len, (*device.labels, *device.labels.values()))) <= MAX_LABEL_CHARACTERS_PER_DEVICE


@pytest.mark.long
def test_device_list_traffic_stays_within_the_uplink_rate_limit() -> None:
    _, listing = site(500)
    sent, end = 0, NOW + 3_600_000
    now = NOW
    while now < end:
        listing.take_outcomes(plan(), {f"d-{each:05}": (DeviceOutcome.ACCEPTED, "") for each in range(500)}, now)
        due = listing.next_deadline()
        assert due is not None
        now = max(now, due)
        sent += len(compress(codec.encode(listing.build(now)), level=3))
    assert sent <= MAX_BURST_BYTES + 3600 * BUDGET_BYTES_PER_SECOND


def test_small_site_reports_a_change_within_a_second() -> None:
    _, listing = site(10)
    for now in range(NOW, NOW + 20_000, 1_000):
        listing.schedule(now)
        assert listing.next_deadline() == now + 1_000
        listing.build(now + 1_000)


def test_backward_clock_jump_does_not_delay_the_device_list() -> None:
    _, listing = site(10)
    wrong = NOW + 72_000_000
    listing.schedule(wrong)
    listing.build(wrong + 1_000)
    listing.schedule(wrong + 2_000)
    listing.schedule(NOW)
    assert listing.next_deadline() == NOW + 1_000


@pytest.mark.long
def test_truncated_device_list_puts_devices_with_problems_first() -> None:
    _, listing = site(limits.MAX_DEVICES_LISTED_UPSTREAM + 10)
    everybody = {
        f"d-{each:05}": (DeviceOutcome.ACCEPTED, "") for each in range(limits.MAX_DEVICES_LISTED_UPSTREAM + 10)
    }
    listing.take_outcomes(plan(), everybody | {"d-04005": (DeviceOutcome.REJECTED, "late")}, NOW)
    found = listing.build(NOW + 600_000)
    assert found.truncated
    assert len(found.devices) == limits.MAX_DEVICES_LISTED_UPSTREAM
    assert found.devices[0].id == "d-04005"


def test_devices_behind_a_lost_gateway_are_listed_as_lost() -> None:
    members, listing = site(0)
    members.take_presence(MemberKind.GATEWAY, "g-south", Presence(state=MemberState.READY, session=1), now=NOW)
    listing.take(
        "g-south", DeviceList(devices=(DeviceSummary(id="d-far", site="south", state=MemberState.READY),)), NOW
    )
    members.take_presence(MemberKind.GATEWAY, "g-south", Presence(state=MemberState.LOST, session=1), now=NOW)
    assert [each.state for each in listing.build(NOW + 10_000).devices] == [MemberState.LOST]


def test_device_lists_of_child_gateways_are_forwarded() -> None:
    members, listing = site(1)
    members.take_presence(MemberKind.GATEWAY, "g-south", Presence(state=MemberState.READY, session=1), now=NOW)
    far = DeviceSummary(id="d-far", site="south", state=MemberState.LOST)
    listing.take("g-south", DeviceList(devices=(far,), truncated=True), NOW)
    found = listing.build(NOW + 10_000)
    assert found.devices[-1] == far
    assert found.truncated
    members.remove(MemberKind.GATEWAY, "g-south")
    listing.schedule(NOW + 10_000)
    assert [each.id for each in listing.build(NOW + 20_000).devices] == ["d-00000"]


def test_connected_device_with_a_cause_is_listed_and_counted_as_not_ready() -> None:
    members, listing = site(1, problem="no_trust")
    (device,) = listing.build(NOW).devices
    assert (device.state, device.problem) == (MemberState.NOT_READY, "no_trust")
    count = members.device_count("north", model_version=1, round=0, answered=0, expected=0)
    assert (count.ready, count.not_ready) == (0, 1)
