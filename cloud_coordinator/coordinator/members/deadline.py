"""Estimate the deadline that devices need if they are slow, or not on at the same time. Pure."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from fleetfed.cloud_coordinator.coordinator.members.list_index import ListIndex
from fleetfed.cloud_coordinator.coordinator.members.sorted_lists import SortedLists
from fleetfed.cloud_coordinator.coordinator.settings.rounds import MAX_SETTING_SECONDS, RoundConfig
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.devices import DeviceList, DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.messages import STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO, MemberState

_MAX_DEADLINE_WARNINGS: Final = 5


@dataclass(slots=True)
class _AnswerTimes:
    """Each device's worst-case time to answer a round, in milliseconds: the round opens just as it goes away.

    Attributes:
        working: The number of devices that are ready, and were not late for their last round.
        fixed: The sorted times of the devices that are ready, or have been away for less than their last absence.
        growing: The sorted times of the devices that have been away for longer, minus the current time. The reader adds
            the current time, so the list stays valid as time passes.
    """

    working: int = 0
    fixed: list[int] = field(default_factory=list)
    growing: list[int] = field(default_factory=list)


def deadline_advice(
    indexes: Iterable[ListIndex], config: RoundConfig, *, failing: bool, now: Milliseconds, away: Container[str] = ()
) -> list[str]:
    """Return warnings that suggest a longer deadline, if a site cannot fill its cohort or the fleet its quorum.

    Args:
        indexes: The indexes of the device lists.
        config: The configuration of the rounds.
        failing: Whether the last round made no version.
        now: The current time, in unix milliseconds.
        away: The sites that are down. No deadline helps them.
    """
    cohort = config.aggregation.minimum_cohort
    times_by_site = partial(_times_by_site, config=config, now=now)
    groups: defaultdict[tuple[str, int], list[_AnswerTimes]] = defaultdict(list)
    for index in indexes:
        sites = index.cached("answer times", times_by_site, depends_on=(config, index.overdue(now)))
        for site, times in sites.items():
            if site in away:
                continue
            groups[f"site {site}", cohort].append(times)
            if config.quorum_minimum > cohort:
                groups["the fleet", config.quorum_minimum].append(times)
    warnings = []
    for (name, needed), group in sorted(groups.items()):
        if not failing and sum(times.working for times in group) >= needed:
            continue
        seconds = _seconds_to_collect(needed, group, now)
        if config.deadline < seconds <= MAX_SETTING_SECONDS / STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO:
            suggested_deadline = 60 * math.ceil(STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO * seconds / 60)
            warnings.append(
                f"{name} needs about {suggested_deadline} s to collect {needed} updates, but the deadline is "
                f"{config.deadline:g} s. Unless devices have failed, "
                f"use `fleetfed round start --deadline {suggested_deadline}`"
            )
    return warnings[:_MAX_DEADLINE_WARNINGS]


def _seconds_to_collect(updates: int, group: Iterable[_AnswerTimes], now: Milliseconds) -> float:
    """Return how long these sites take to send this many updates; infinity if they have too few devices."""
    milliseconds = SortedLists()
    for times in group:
        milliseconds.add(times.fixed)
        milliseconds.add(times.growing, shift=now)
    if len(milliseconds) < updates:
        return math.inf
    return milliseconds.at(updates - 1) / 1000


def _times_by_site(device_list: DeviceList, config: RoundConfig, now: Milliseconds) -> dict[str, _AnswerTimes]:
    """Return the answer times of the eligible devices. The result is valid until another device becomes overdue."""
    deadline_ms = round(1000 * config.deadline)
    sites: defaultdict[str, _AnswerTimes] = defaultdict(_AnswerTimes)
    for device in device_list.devices:
        if not device.takes_part or not config.selection.labels.items() <= device.labels.items():
            continue
        times = sites[device.site]
        is_ready = device.state is MemberState.READY
        if is_ready and not _is_late(device):
            times.working += 1
        usual_ms = device.absence + device.work_time
        if not is_ready and now - device.since >= device.absence:
            times.growing.append(device.work_time - device.since)
        elif is_ready and _is_late(device) and usual_ms <= deadline_ms:
            # A device that never finishes in time cannot measure how long it needs, so assume twice the deadline.
            times.fixed.append(2 * deadline_ms)
        else:
            times.fixed.append(usual_ms)
    for times in sites.values():
        times.fixed.sort()
        times.growing.sort()
    return sites


def _is_late(device: DeviceSummary) -> bool:
    return device.outcome is DeviceOutcome.SILENT or device.reason == RejectReason.LATE
