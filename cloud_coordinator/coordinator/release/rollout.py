"""Count the devices that have a release, or that hold it back, from the gateways' device lists. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import nsmallest
from typing import Final

from fleetfed.cloud_coordinator.coordinator.members.list_index import ListIndex, ReleaseReport
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog, ReleaseRecord, UntestedCause
from fleetfed.shared.control.replies import Rollout
from fleetfed.shared.errors import HeldBack
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.messages import MemberState, Release
from fleetfed.shared.wire.selection import is_for, release_for

_MAX_LISTED_DEVICES_BEHIND: Final = 10
_MAX_DEVICE_FRACTION_HOLDING_BACK: Final = 0.2
"""A release counts as worse if more than this fraction of its recipients hold it back."""
_MIN_DEVICES_HOLDING_BACK: Final = 3
"""A release counts as worse only if at least this many devices, or all of them, hold it back."""
_KNOWN_HOLDBACKS: Final = frozenset(HeldBack)
_UNKNOWN_HOLDBACK: Final = "other"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The devices' reports on a release.

    Attributes:
        devices: The number of connected or sleeping devices that the release is for.
        received: How many of them report that they have received it.
        held_back: How many of those hold it back, by reason.
    """

    devices: int = 0
    received: int = 0
    held_back: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def of(cls, release: Release, lists: Iterable[DeviceList]) -> Verdict:
        """Count the devices in the gateways' lists."""
        listed = (device for device_list in lists for device in device_list.devices)
        selected = (device for device in listed if is_for(release, device.id, site=device.site, labels=device.labels))
        return cls.of_reports(release.version, Counter(map(ReleaseReport.of, selected)))

    @classmethod
    def of_reports(cls, version: int, reports: Mapping[ReleaseReport, int]) -> Verdict:
        """Count the devices that a release is for, given the number of them with each report."""
        devices = 0
        received = 0
        reasons = dict[str, int]()
        for report, count in reports.items():
            # An offline device's last report is outdated. A device that is not ready cannot store or check the release.
            if report.state in (MemberState.LOST, MemberState.DISCONNECTED, MemberState.NOT_READY):
                continue
            devices += count
            if report.release != version:
                continue
            received += count
            # A full disk is not evidence against the model.
            if report.held_back not in ("", HeldBack.NOT_STORED):
                # The verdict is stored in a field of limited length, so it must not repeat a device's own text.
                reason = report.held_back if report.held_back in _KNOWN_HOLDBACKS else _UNKNOWN_HOLDBACK
                reasons[reason] = reasons.get(reason, 0) + count
        return cls(devices, received, reasons)

    @property
    def untested(self) -> UntestedCause | None:
        """Why no device can have tested the release; None if one has received it."""
        if not self.devices:
            return UntestedCause.NO_DEVICE
        return None if self.received else UntestedCause.NOT_RECEIVED

    @property
    def is_worse(self) -> bool:
        """Whether many of the devices that have received the release hold it back."""
        count = sum(self.held_back.values())
        return (
            count >= min(_MIN_DEVICES_HOLDING_BACK, self.received)
            and count > _MAX_DEVICE_FRACTION_HOLDING_BACK * self.received
        )

    def __str__(self) -> str:
        reasons = ", ".join(f"{reason} ({count})" for reason, count in sorted(self.held_back.items()))
        return f"{sum(self.held_back.values())} of {self.received} devices are holding it back: {reasons}"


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
