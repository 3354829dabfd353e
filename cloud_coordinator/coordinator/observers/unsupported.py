"""Keep unsupported devices out of rounds, also where their gateway would admit them."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.sites import SiteTable
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.version import PREVIOUS_VERSION, TOO_OLD_PROBLEM, is_unsupported


@dataclass(kw_only=True, eq=False)
class UnsupportedDeviceObserver(Observer):
    """A gateway of the previous release admits members of the release before that, so the plan must name devices."""

    context: Context
    fleet: KnownFleet
    sites: SiteTable

    def left_out(self, config: RoundConfig) -> Collection[str]:
        """Return the unsupported devices and those behind an unsupported gateway, unless a gateway keeps them out."""
        if self.fleet.oldest_version() >= PREVIOUS_VERSION:
            return ()
        sites = [site for site in self.sites.observe(self.context.clock()) if site.state.is_present]
        unsupported = {site.place.site for site in sites if site.presence and is_unsupported(site.presence.software)}
        behind = {site.place.site for site in sites if unsupported.intersection(site.lineage)}
        return [
            device.id
            for device_list in self.fleet.lists.values()
            for device in device_list.devices
            if device.site in behind or (is_unsupported(device.software) and device.problem != TOO_OLD_PROBLEM)
        ]

    def record(self, result: ClosedRound) -> Findings:
        """Do nothing, because the device lists are the only input."""
        return Findings()
