"""Which sites are too small for a masked sum, for every reason that is known before a round."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import round_config

from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.modes.cohorts import find_short_sites
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.messages import DeviceCount, MemberState, MissingAnswer, Mode, Presence, ShortSite

DAY = 86_400_000
SECURE = round_config(mode=Mode.SECURE, minimum_cohort=5)
NORTH = tuple(DeviceSummary(id=f"d-{number}", site="north", state=MemberState.READY) for number in range(1, 6))
DEVICE_COUNT = DeviceCount(site="north", level=0, devices=5, ready=5, sleeping=0, lost=0)


def fleet_of(
    *devices: DeviceSummary, state: MemberState = MemberState.READY, truncated: bool = False, absent: str = ""
) -> KnownFleet:
    fleet = KnownFleet()
    fleet.update_presence("g", Presence(state=state, session=1))
    missing = (MissingAnswer(member=absent, site="north"),) if absent else ()
    fleet.update_device_count("g", replace(DEVICE_COUNT, missing=missing))
    fleet.update_devices("g", DeviceList(devices=devices, truncated=truncated))
    return fleet


def find(fleet: KnownFleet, *quarantined: str, **settings: Any) -> tuple[ShortSite, ...]:
    return find_short_sites(fleet, round_config(**settings), quarantined=frozenset(quarantined), now=DAY)


def test_site_with_enough_devices_is_not_reported() -> None:
    assert find(fleet_of(*NORTH)) == ()


def test_one_quarantined_device_puts_site_of_five_below_cohort() -> None:
    (short,) = find(fleet_of(*NORTH), "d-3")
    assert (short.site, short.devices, short.needed) == ("north", 4, 5)
    assert (short.reasons, short.quarantined) == ({"quarantined": 1}, ("d-3",))


def test_plain_mode_reports_no_site_below_cohort() -> None:
    assert find(fleet_of(*NORTH), "d-3", mode=Mode.PLAIN) == ()


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"state": MemberState.LOST}, "lost"),
        ({"state": MemberState.NOT_READY, "problem": "data_unfit"}, "not_ready"),
        ({"state": MemberState.RESTING, "problem": "paused", "since": DAY}, "resting"),
        ({"labels": {"ward": "4"}}, "labels"),
    ],
)
def test_site_below_cohort_reports_why_a_device_is_unavailable(changes: dict[str, Any], reason: str) -> None:
    others = [replace(device, labels={"ward": "3"}) for device in NORTH[1:]]
    (short,) = find(fleet_of(replace(NORTH[0], **{"labels": {"ward": "3"}, **changes}), *others), labels={"ward": "3"})
    assert (short.devices, short.reasons, short.quarantined) == (4, {reason: 1}, ())


def test_device_that_missed_recent_rounds_counts_as_absent() -> None:
    (short,) = find(fleet_of(*NORTH, absent="d-2"))
    assert short.reasons == {"absent": 1}


def test_site_with_lost_gateway_counts_all_devices_as_lost() -> None:
    (short,) = find(fleet_of(*NORTH, state=MemberState.LOST))
    assert (short.devices, short.reasons) == (0, {"lost": 5})


def test_undersized_site_is_reported_without_reasons() -> None:
    (short,) = find(fleet_of(*NORTH[:4]))
    assert (short.devices, short.reasons) == (4, {})


def test_enough_sleeping_devices_keep_a_site_from_being_reported() -> None:
    asleep = [replace(device, id=f"s-{number}", state=MemberState.SLEEPING) for number, device in enumerate(NORTH)]
    assert find(fleet_of(*NORTH[:3], *asleep)) == ()


def test_site_is_not_reported_for_a_small_fraction_or_for_devices_that_left_recently() -> None:
    assert find(fleet_of(*NORTH), fraction=0.5) == ()
    assert find(fleet_of(*(replace(each, state=MemberState.LOST) for each in NORTH)), deadline=86_400) == ()


def test_too_few_owners_are_reported_once_owners_are_known() -> None:
    fleet = fleet_of(*NORTH)
    assert find(fleet, minimum_owners=2) == ()
    fleet.owners = {device.id: "ward-3" for device in NORTH}
    (short,) = find(fleet, minimum_owners=2)
    assert (short.devices, short.owners, short.owners_needed) == (5, 1, 2)


def test_site_with_truncated_device_list_is_not_reported() -> None:
    assert find(fleet_of(*NORTH[:3], truncated=True)) == ()


def test_sites_with_quarantined_devices_are_listed_first() -> None:
    south = [replace(device, id=f"s-{device.id}", site="south") for device in NORTH]
    small = replace(NORTH[0], id="alone", site="east")
    found = find(fleet_of(small, *NORTH[:4], *south), "s-d-1")
    assert [short.site for short in found] == ["south", "north", "east"]


def test_result_follows_quarantine_config_and_fleet_changes() -> None:
    fleet, nobody = fleet_of(*NORTH), frozenset[str]()
    assert find_short_sites(fleet, SECURE, quarantined=nobody, now=DAY) == ()
    assert find_short_sites(fleet, SECURE, quarantined=frozenset({"d-1"}), now=DAY)
    assert find_short_sites(fleet, SECURE, quarantined=nobody, now=DAY) == ()
    assert find_short_sites(fleet, round_config(minimum_cohort=6), quarantined=nobody, now=DAY)
    fleet.update_devices("g", DeviceList(devices=NORTH[1:]))
    assert find_short_sites(fleet, SECURE, quarantined=nobody, now=DAY)
    fleet.expel("g")
    assert find_short_sites(fleet, SECURE, quarantined=nobody, now=DAY) == ()


def test_a_site_becomes_short_without_a_new_list_once_a_device_is_away_for_two_deadlines() -> None:
    fleet = fleet_of(replace(NORTH[0], state=MemberState.LOST, since=DAY), *NORTH[1:])
    gone = DAY + round(2000 * SECURE.deadline)
    assert not find_short_sites(fleet, SECURE, quarantined=frozenset(), now=gone - 1)
    assert find_short_sites(fleet, SECURE, quarantined=frozenset(), now=gone)
