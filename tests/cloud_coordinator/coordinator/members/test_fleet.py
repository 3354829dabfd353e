"""Who counts as there, whatever a broker retained and in whatever order it says so."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.round_events import FLEET

from fleetfed.cloud_coordinator.coordinator.members.fleet import MAX_TRACKED_GATEWAYS, KnownFleet
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.messages import DeviceCount, MemberState, MissingAnswer, Presence

OFF = 3 * 3_600_000
READY = Presence(state=MemberState.READY, session=1, since=1, software="test 1")


def device_count(site: str) -> DeviceCount:
    return DeviceCount(
        site=site,
        level=0,
        devices=3,
        ready=3,
        sleeping=0,
        lost=0,
        model_version=1,
        round=0,
        answered=0,
        expected=0,
    )


@pytest.mark.parametrize("order", list(itertools.permutations(("presence", "rejected", "other"))))
def test_revoked_gateway_is_excluded_in_any_message_order(order: tuple[str, ...]) -> None:
    fleet = KnownFleet()
    fleet.update_device_count("g-good", device_count("south"), 2)
    said: dict[str, Callable[[], object]] = {
        "presence": lambda: fleet.update_presence("g-bad", READY),
        "rejected": lambda: fleet.expel("g-bad"),
        "other": lambda: fleet.update_presence("g-good", READY),
    }
    for what in order:
        said[what]()
    assert fleet.summary().gateways == {"g-good"}
    assert fleet.state("g-bad") is MemberState.DISCONNECTED
    assert fleet.summary().devices == 3


def test_expelled_gateway_rejoins_with_a_new_certificate() -> None:
    fleet = KnownFleet()
    fleet.expel("g-north")
    fleet.update_presence("g-north", READY)
    assert fleet.update_device_count("g-north", device_count("north"), 7)
    assert fleet.summary().gateways == {"g-north"}
    assert fleet.revoke({7})
    assert fleet.summary().gateways == frozenset()


def test_record_of_unknown_expelled_gateways_is_bounded() -> None:
    fleet = KnownFleet()
    for number in range(MAX_TRACKED_GATEWAYS + 10):
        fleet.expel(f"g-{number}")
    assert len(fleet._expelled) == MAX_TRACKED_GATEWAYS
    fleet.update_presence("g-north", READY)
    assert fleet.expel("g-north"), "one that is known is always put out"


def with_devices(*, ready: int, asleep: int = 0, absent: int = 0, unnamed: int = 0) -> KnownFleet:
    """A fleet of one site; the absent devices are among the ready ones."""
    states = [MemberState.READY] * ready + [MemberState.SLEEPING] * asleep
    members = tuple(DeviceSummary(id=f"d-{number}", site="north", state=state) for number, state in enumerate(states))
    missing = tuple(MissingAnswer(member=member.id, site="north") for member in members[:absent])
    counts: dict[str, Any] = {"devices": len(states) + unnamed, "ready": ready + unnamed, "sleeping": asleep}
    fleet = KnownFleet()
    fleet.update_presence("g", READY)
    fleet.update_device_count("g", replace(device_count("north"), missing=missing, **counts))
    fleet.update_devices("g", DeviceList(devices=members))
    return fleet


@pytest.mark.parametrize(
    ("fleet", "selected"),
    [
        (with_devices(ready=10), 10),
        (with_devices(ready=10, asleep=5, absent=2), 8),
        (with_devices(ready=0, asleep=5), 5),
        (with_devices(ready=400, unnamed=600), 1000),
    ],
)
def test_selects_counts_the_devices_likely_to_answer_a_plan(fleet: KnownFleet, selected: int) -> None:
    plan, message = FLEET.plan(1)
    assert fleet.expected_responses(plan, message.header.hash) == selected


def test_site_below_minimum_cohort_counts_no_selected_devices() -> None:
    plan, _ = FLEET.plan(1, fraction=0.5, secure=FLEET.secure(minimum_cohort=5))
    fleet = with_devices(ready=10)
    counts = {fleet.expected_responses(plan, digest(bytes([number]))) for number in range(100)}
    assert 0 in counts
    assert min(counts - {0}) == 6, "a cohort and a spare device"


@pytest.mark.parametrize(
    ("offsets", "doubted"),
    [((OFF, OFF), False), ((OFF, OFF, OFF), True), ((OFF, OFF + 2_000, 0), True), ((OFF, 0, 0), False)],
)
def test_coordinator_clock_is_flagged_if_most_members_disagree(offsets: tuple[int, ...], doubted: bool) -> None:
    fleet = KnownFleet()
    for number, offset in enumerate(offsets):
        fleet.update_presence(f"g-{number}", replace(READY, clock_offset=offset))
    assert bool(fleet.clock_warning(1_800_000_000_000)) is doubted


def test_database_older_than_the_fleets_model_is_detected() -> None:
    fleet = KnownFleet()
    for number, version in enumerate((10, 10, 99)):
        fleet.update_presence(f"g-{number}", READY)
        fleet.update_device_count(f"g-{number}", replace(device_count("north"), model_version=version))
    # One gateway alone may say what it likes.
    assert fleet.newer_database(10) == ""
    assert "have version 10 of the model, but the coordinator's latest is 1" in fleet.newer_database(1)


def test_two_gateways_sharing_one_identity_are_detected() -> None:
    fleet = KnownFleet()
    for now, session in enumerate((1, 2, 1, 2)):
        fleet.update_presence("g", replace(READY, session=session), now=now)
    assert not fleet.contested_at("g")
    fleet.update_presence("g", replace(READY, session=1), now=5)
    assert fleet.contested_at("g") == 5


def test_problem_counts_use_only_current_device_lists() -> None:
    fleet = KnownFleet()
    for gateway, problem in (("g-1", "old"), ("g-1", "hot"), ("g-2", "hot"), ("g-3", "revoked"), ("g-4", "")):
        device = DeviceSummary(id="d-1", site="north", state=MemberState.NOT_READY, problem=problem)
        fleet.update_devices(gateway, DeviceList(devices=(device,)))
    fleet.expel("g-3")
    assert fleet.problems() == {"hot": 2}


def test_device_list_is_dropped_with_its_certificate_even_without_a_device_count() -> None:
    fleet = KnownFleet()
    fleet.update_devices("g", DeviceList(), serial=7)
    assert not fleet.revoke({8})
    assert fleet.revoke({7})
    assert (fleet.lists, fleet.indexes) == ({}, {})


def test_successor_that_sends_the_same_count_is_known_by_its_own_certificate() -> None:
    fleet = KnownFleet()
    count = DeviceCount(site="north", level=0, devices=1, ready=1, sleeping=0, lost=0)
    fleet.update_device_count("g", count, serial=7)
    fleet.update_device_count("g", count, serial=8)
    assert not fleet.revoke({7})
    assert fleet.revoke({8})
