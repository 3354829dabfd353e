"""Operators find the devices that have trouble, in fleets of any size."""

from __future__ import annotations

from typing import Any

import pytest

from fleetfed.cloud_coordinator.coordinator.control.devices import list_devices
from fleetfed.shared.control.commands import ListDevices
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import DevicePage
from fleetfed.shared.wire.devices import DeviceList, DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.messages import MemberState


def device(name: str, **changes: Any) -> DeviceSummary:
    known: dict[str, Any] = {"site": "north", "state": MemberState.READY, "outcome": DeviceOutcome.ACCEPTED}
    return DeviceSummary(id=name, **known | changes)


FLEET = {
    "g-north": DeviceList(
        at=7,
        devices=(
            device("a-well", labels={"class": "pi5", "line": "2"}),
            device("b-lost", state=MemberState.LOST),
            device("c-declined", outcome=DeviceOutcome.DECLINED, reason="labels"),
            device("d-shared", contested=5),
            device("e-late-clock", clock_offset=-93_000),
            device("f-aside"),
            device(
                "g-no-data",
                state=MemberState.NOT_READY,
                problem="data_missing",
                transfer="download",
                transfer_percent=35,
            ),
            device("h-held-back", held_back="model_worse"),
        ),
    ),
    "g-south": DeviceList(devices=(device("z-far", site="south", labels={"class": "pi4"}),)),
}


def ask(away: frozenset[str] = frozenset(), *, now: int = 10, **query: Any) -> DevicePage:
    return list_devices(FLEET, ListDevices(**query), offline_gateways=away, quarantined={"f-aside"}, now=now)


def names(found: DevicePage) -> list[str]:
    return [row.id for row in found.devices]


def test_unhealthy_devices_are_listed_first_with_notes() -> None:
    found = ask()
    assert names(found)[-2:] == ["a-well", "z-far"]
    assert {row.id: list(row.notes) for row in found.devices if row.notes} == {
        "d-shared": ["two processes use this identity"],
        "e-late-clock": ["clock 93 s behind"],
        "f-aside": ["quarantined"],
        "g-no-data": ["not ready: data_missing", "download: 35 %"],
        "h-held-back": ["latest model held back: model_worse"],
    }
    assert found.counts.reason == {"labels": 1, "data_missing": 1, "model_worse": 1}
    assert (found.matched, found.next) == (9, "")


def test_shared_identity_note_expires_after_an_hour() -> None:
    (row,) = [row for row in ask(now=3_600_010).devices if row.id == "d-shared"]
    assert not row.notes


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ({"site": "south"}, ["z-far"]),
        ({"state": "lost"}, ["b-lost"]),
        ({"outcome": "declined"}, ["c-declined"]),
        ({"reason": "data_missing"}, ["g-no-data"]),
        ({"reason": "model_worse"}, ["h-held-back"]),
        ({"labels": {"class": "pi5"}}, ["a-well"]),
        ({"labels": {"class": "pi5", "line": "3"}}, []),
    ],
)
def test_filters_select_only_matching_devices(query: dict[str, Any], expected: list[str]) -> None:
    assert names(ask(**query)) == expected


def test_pagination_returns_every_device_once() -> None:
    found, after = [], ""
    while True:
        page = ask(limit=3, after=after)
        found += names(page)
        after = page.next
        if not after:
            break
    assert found == names(ask())


def test_devices_of_an_offline_gateway_get_an_offline_note() -> None:
    found = ask(away=frozenset({"g-south"}), site="south")
    assert found.devices[0].notes == ("its gateway is offline",)


def test_invalid_page_cursor_is_rejected() -> None:
    with pytest.raises(CommandError):
        ask(after="d-07")


def test_devices_that_skip_examples_have_a_note_and_are_found_by_its_reason() -> None:
    skips = "unusable_examples"
    devices = device("a"), device("b", skipped=skips), device("c", skipped=skips, unusable=3, transfer="reading")
    found = list_devices(
        {"g": DeviceList(devices=devices)}, ListDevices(reason=skips), offline_gateways=(), quarantined=(), now=1
    )
    assert [row.notes for row in found.devices] == [
        ("skips: unusable_examples",),
        ("delayed by starting or reading data", "skips: unusable_examples (3)"),
    ]
