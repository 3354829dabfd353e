"""Index a device list, so that building a status need not iterate over the devices. Pure."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.version import is_unsupported
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.messages import MemberState

T = TypeVar("T")


class ReleaseReport(NamedTuple):
    """What a device reports on its release. The fields are those of `DeviceSummary`."""

    state: MemberState
    release: int
    held_back: str

    @classmethod
    def of(cls, device: DeviceSummary) -> ReleaseReport:
        """Return a device's report."""
        # An unsupported device is not ready for rounds, but it receives and checks releases.
        checks_releases = device.state is MemberState.NOT_READY and is_unsupported(device.software)
        return cls(MemberState.READY if checks_releases else device.state, device.release, device.held_back)


class ListIndex:
    """Precomputed data about one gateway's device list. A new list gets a new index.

    Attributes:
        problems: The number of devices that are not ready, by reason.
        clock_offsets: The devices' clock offsets in milliseconds, sorted.
        release_reports: The number of devices with each report on a release.
    """

    def __init__(self, device_list: DeviceList) -> None:
        self._device_list = device_list
        self._results: dict[str, tuple[object, Any]] = {}
        self.problems = Counter(device.problem for device in device_list.devices if device.problem)
        self.clock_offsets = sorted(device.clock_offset for device in device_list.devices)
        self.release_reports = Counter(map(ReleaseReport.of, device_list.devices))
        away = [device for device in device_list.devices if device.state is not MemberState.READY]
        self._departures = sorted(device.since for device in away)
        self._expected_returns = sorted(device.since + device.absence for device in away)

    def away_since(self, time_ms: float) -> int:
        """Return how many devices stopped being ready at or before ``time_ms``, in unix milliseconds."""
        return bisect_right(self._departures, time_ms)

    def overdue(self, now: Milliseconds) -> int:
        """Return how many devices have been away for at least as long as their last absence."""
        return bisect_right(self._expected_returns, now)

    def cached(self, name: str, compute: Callable[[DeviceList], T], *, depends_on: object) -> T:
        """Return a result for the list, and compute it only if ``depends_on`` has changed.

        Args:
            name: The name under which the latest result is kept.
            compute: A function that may visit every device.
            depends_on: Everything except the list that can change the result.
        """
        if name not in self._results or self._results[name][0] != depends_on:
            self._results[name] = (depends_on, compute(self._device_list))
        result: T = self._results[name][1]
        return result
