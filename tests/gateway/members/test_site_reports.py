"""The reports on the sites below a gateway."""

from __future__ import annotations

import pytest

from fleetfed.gateway.members.site import Members
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.messages import DeviceCount, MemberState, Presence, SiteReport
from fleetfed.shared.wire.topics import MemberKind

READY = Presence(state=MemberState.READY, session=1)


def count_of(members: Members) -> DeviceCount:
    return members.device_count("site", model_version=1, round=0, answered=0, expected=0)


def parent_of(**children: DeviceCount) -> DeviceCount:
    members = Members()
    for name, count in children.items():
        members.take_presence(MemberKind.GATEWAY, name, READY, now=0)
        members.take_device_count(name, count, now=0)
    return count_of(members)


def leaf(devices: int) -> DeviceCount:
    members = Members()
    for number in range(devices):
        members.take_presence(MemberKind.DEVICE, f"d-{number}", READY, now=0)
    return count_of(members)


def claiming(*reports: SiteReport) -> DeviceCount:
    return DeviceCount(site="site", level=1, devices=0, ready=0, sleeping=0, lost=0, sites=reports)


def test_device_count_does_not_grow_with_the_devices_below() -> None:
    small, large = (len(codec.encode(parent_of(middle=parent_of(low=leaf(count))))) for count in (300, 3000))
    assert small == large


def test_child_with_too_many_reports_does_not_displace_its_siblings_sites() -> None:
    report = SiteReport(path=("x" * 48,), state=MemberState.READY, software="\N{SNOWMAN}" * 100)
    count = parent_of(flood=claiming(*[report] * limits.MAX_REPORTED_SITES), honest=parent_of(low=leaf(1)))
    assert {("honest",), ("honest", "low")} <= {report.path for report in count.sites}
    assert len(codec.encode(count)) < limits.MAX_SMALL_MESSAGE_BYTES


def test_report_whose_path_would_be_too_long_is_not_forwarded() -> None:
    count = parent_of(child=claiming(SiteReport(path=("x",) * limits.MAX_NESTED_TIERS, state=MemberState.READY)))
    assert [report.path for report in count.sites] == [("child",)]


@pytest.mark.parametrize(("letter", "length"), [("\N{GRINNING FACE}", 48), ("x", 1)], ids=["long", "tiny"])
def test_child_within_its_share_keeps_all_reports_whatever_a_sibling_sends(letter: str, length: int) -> None:
    false = SiteReport(path=(letter * length,) * min(length, 6), state=MemberState.LOST, software=letter * length)
    halls = parent_of(**{f"hall-{number}": leaf(1) for number in range(100)})
    count = parent_of(flood=claiming(*[false] * limits.MAX_REPORTED_SITES), honest=halls)
    assert sum(report.path[0] == "honest" for report in count.sites) == 101
    assert sum(len(codec.encode(report)) for report in count.sites) <= limits.MAX_SITE_REPORT_BYTES
