"""Count the devices that have a release, or that hold it back, from the gateways' device lists. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from heapq import nsmallest
from typing import Final

from fleetfed.cloud_coordinator.coordinator.members.list_index import ListIndex, ReleaseReport
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog, ReleaseRecord, Verdict
from fleetfed.shared.control.replies import Rollout
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.messages import Release
from fleetfed.shared.wire.selection import release_for

_MAX_LISTED_DEVICES_BEHIND: Final = 10


def is_behind(device: DeviceSummary, named: Sequence[Release]) -> bool:
    """Return whether a device has not yet reported the release that the manifest assigns to it."""
    release = release_for(named, device.id, site=device.site, labels=device.labels)
    return release is not None and release.version != device.release


def verdict_of(record: ReleaseRecord, indexes: Iterable[ListIndex]) -> Verdict:
    """Return the devices' reports on the canary release or the active one."""

    def count(device_list: DeviceList) -> Verdict:
        return Verdict.of(record.release, [device_list])

    devices = 0
    received = 0
    held_back = Counter[str]()
    for index in indexes:
        part = index.cached(f"{record.stage} verdict", count, depends_on=record.release)
        devices += part.devices
        received += part.received
        held_back.update(part.held_back)
    return Verdict(devices, received, held_back)


def active_verdict(log: ReleaseLog, indexes: Iterable[ListIndex]) -> Verdict:
    """Return the devices' reports on the active release, without visiting a device; empty if there is no release."""
    if log.active is None:
        return Verdict()
    reports = Counter[ReleaseReport]()
    for index in indexes:
        reports.update(index.release_reports)
    return Verdict.of_reports(log.active.release.version, reports)


def rollout_of(record: ReleaseRecord, named: Sequence[Release], indexes: Iterable[ListIndex]) -> Rollout:
    """Count how many of a release's target devices have received it, including offline devices.

    Args:
        record: The release to count, which must be in ``named``.
        named: The releases in the manifest. A device of the canary release does not count for the active one.
        indexes: The indexes of the direct gateways' device lists.
    """
    count = partial(_rollout_in_list, record.release, named)
    received = devices = 0
    behind: list[str] = []
    truncated = False
    for index in indexes:
        part = index.cached(f"{record.stage} rollout", count, depends_on=(record.release, named))
        received += part.received
        devices += part.devices
        behind += part.behind
        truncated |= part.truncated
    return Rollout(
        received=received,
        devices=devices,
        behind=tuple(nsmallest(_MAX_LISTED_DEVICES_BEHIND, behind)),
        truncated=truncated,
    )


def _rollout_in_list(release: Release, named: Sequence[Release], device_list: DeviceList) -> Rollout:
    received = 0
    behind = []
    for device in device_list.devices:
        if release_for(named, device.id, site=device.site, labels=device.labels) is not release:
            continue
        if device.release == release.version:
            received += 1
        else:
            behind.append(device.id)
    return Rollout(
        received=received,
        devices=received + len(behind),
        behind=tuple(nsmallest(_MAX_LISTED_DEVICES_BEHIND, behind)),
        truncated=device_list.truncated,
    )
