"""Keep unsupported devices out of rounds, also where their gateway would admit them."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.version import PREVIOUS_VERSION, TOO_OLD_PROBLEM, is_unsupported


@dataclass(kw_only=True, eq=False)
class UnsupportedDeviceObserver(Observer):
    """A gateway of the previous release admits devices of the release before that, so the plan must name them."""

    fleet: KnownFleet

    def left_out(self, config: RoundConfig) -> Collection[str]:
        """Return the listed devices that are unsupported, unless their gateway already leaves them out."""
        if self.fleet.oldest_version() >= PREVIOUS_VERSION:
            return ()
        devices = (device for device_list in self.fleet.lists.values() for device in device_list.devices)
        return [each.id for each in devices if is_unsupported(each.software) and each.problem != TOO_OLD_PROBLEM]

    def record(self, result: ClosedRound) -> Findings:
        """Do nothing, because the device lists are the only input."""
        return Findings()
