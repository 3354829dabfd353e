"""Estimate the deadline that devices need if they are slow, or not on at the same time. Pure."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from fleetfed.cloud_coordinator.coordinator.settings.rounds import LONGEST, RoundConfig
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.devices import DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.messages import TRAINING_MARGIN, MemberState

_NAMED: Final = 5


def deadline_advice(devices: Iterable[DeviceSummary], config: RoundConfig, *, failing: bool, now: int) -> list[str]:
    """Return warnings that name a longer deadline, for sites that lack their cohort and for a fleet without versions.

    Args:
        devices: The listed devices.
        config: The configuration of the rounds.
        failing: Whether the last round made no version.
        now: The current time, in unix milliseconds.
    """
    groups: defaultdict[tuple[str, int], list[DeviceSummary]] = defaultdict(list)
    for each in devices:
        if each.takes_part and config.selection.labels.items() <= each.labels.items():
            groups[f"site {each.site}", config.aggregation.minimum_cohort].append(each)
            if config.quorum_minimum > config.aggregation.minimum_cohort:
                groups["the fleet", config.quorum_minimum].append(each)
    found = []
    for (name, needed), own in sorted(groups.items()):
        working = sum(each.state is MemberState.READY and not _is_late(each) for each in own)
        if len(own) >= needed and (failing or working < needed):
            seconds = sorted(_seconds_needed(each, config.deadline, now) for each in own)[needed - 1]
            if config.deadline < seconds <= LONGEST / TRAINING_MARGIN:
                enough = 60 * math.ceil(TRAINING_MARGIN * seconds / 60)
                found.append(
                    f"{name} needs about {enough} s to collect {needed} updates, but the deadline is "
                    f"{config.deadline:g} s. Unless devices have failed, use `fleetfed round start --deadline {enough}`"
                )
    return found[:_NAMED]


def _is_late(device: DeviceSummary) -> bool:
    return device.outcome is DeviceOutcome.SILENT or device.reason == RejectReason.LATE


def _seconds_needed(device: DeviceSummary, deadline: float, now: int) -> float:
    """Return how long a device takes to answer a round that opens just as it leaves."""
    ready = device.state is MemberState.READY
    seconds = (max(device.absence, 0 if ready else now - device.since) + device.work_time) / 1000
    # A device whose work is always canceled cannot measure it.
    return 2 * deadline if ready and _is_late(device) and seconds <= deadline else seconds
