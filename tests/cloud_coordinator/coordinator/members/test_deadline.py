"""The deadline that the status names."""

from __future__ import annotations

from typing import Any

import pytest

from fleetfed.cloud_coordinator.coordinator.members.deadline import deadline_advice
from fleetfed.cloud_coordinator.coordinator.members.list_index import ListIndex
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.wire.devices import DeviceList, DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.messages import MemberState

HOUR = 3_600_000


@pytest.mark.parametrize(
    ("fifth", "failing", "deadline"),
    [
        ({}, True, None),
        ({"absence": 20 * HOUR}, False, None),
        ({"absence": 20 * HOUR}, True, 86_400),
        ({"state": MemberState.LOST, "absence": 20 * HOUR}, False, 86_400),
        ({"state": MemberState.RESTING}, False, 4_320),
        ({"state": MemberState.NOT_READY}, True, None),
        ({"outcome": DeviceOutcome.SILENT}, True, 1_440),
        ({"outcome": DeviceOutcome.REJECTED, "reason": "late", "work_time": HOUR // 2}, False, 2_160),
    ],
)
def test_advice_covers_the_device_that_completes_the_cohort(
    fifth: dict[str, Any], failing: bool, deadline: int | None
) -> None:
    changes: list[dict[str, Any]] = [{}, {}, {}, {}, fifth]
    devices = [DeviceSummary(id="d", site="north", **{"state": MemberState.READY, **each}) for each in changes]
    advice = deadline_advice([ListIndex(DeviceList(devices=tuple(devices)))], RoundConfig(), failing=failing, now=HOUR)
    assert [each.split("`")[1] for each in advice] == (
        [f"fleetfed round start --deadline {deadline}"] if deadline else []
    )


def test_advice_follows_the_clock_once_devices_stay_away_longer_than_before() -> None:
    device = DeviceSummary(id="d", site="north", state=MemberState.LOST, since=HOUR, absence=2 * HOUR)
    index = ListIndex(DeviceList(devices=(device,) * 5))
    for hour, deadline in ((2, 8_640), (3, 8_640), (4, 12_960), (5, 17_280), (2, 8_640)):
        (advice,) = deadline_advice([index], RoundConfig(), failing=False, now=hour * HOUR)
        assert advice.endswith(f"--deadline {deadline}`")
