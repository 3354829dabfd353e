"""Count how far a release or a rollback has come, from the gateways' device lists. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from heapq import nsmallest
from typing import Final

from fleetfed.shared.control.replies import Rollout
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.messages import Release
from fleetfed.shared.wire.selection import release_for

_LISTED: Final = 10


def is_behind(device: DeviceSummary, named: Sequence[Release]) -> bool:
    """Return whether a device has not reported the one of the manifest's releases that is for it."""
    release = release_for(named, device.id, site=device.site, labels=device.labels)
    return release is not None and release.version != device.release


def rollout_of(release: Release, named: Sequence[Release], lists: Collection[DeviceList]) -> Rollout:
    """Count the devices of a release, including those that are off.

    Args:
        release: One of ``named``.
        named: The releases in the manifest. A device of the canary release does not count for the active one.
        lists: The device lists of the direct gateways.
    """
    received = 0
    behind = []
    for listed in lists:
        for device in listed.devices:
            if release_for(named, device.id, site=device.site, labels=device.labels) is not release:
                continue
            if device.release == release.version:
                received += 1
            else:
                behind.append(device.id)
    return Rollout(
        received=received,
        devices=received + len(behind),
        behind=tuple(nsmallest(_LISTED, behind)),
        truncated=any(each.truncated for each in lists),
    )
