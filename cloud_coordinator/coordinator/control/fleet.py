"""Answer the queries about sites and devices."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.control import report
from fleetfed.cloud_coordinator.coordinator.control.devices import list_devices, member_notes, too_old_note
from fleetfed.cloud_coordinator.coordinator.control.reported import list_reported_ids
from fleetfed.cloud_coordinator.coordinator.engine.status import StatusPublisher
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.quarantine_list import QuarantineList
from fleetfed.cloud_coordinator.coordinator.members.sites import Site, SiteTable, not_ready
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared import schema
from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import (
    MAX_LISTED_QUARANTINES,
    DeviceDetails,
    DevicePage,
    GatewayDetails,
    GatewayPage,
    GatewayRow,
    QuarantineRow,
    ReportedIdPage,
)
from fleetfed.shared.control.tables import Table, to_table
from fleetfed.shared.wire.devices import DeviceList
from fleetfed.shared.wire.messages import MemberState, SiteState
from fleetfed.shared.wire.presence import format_mismatch
from fleetfed.shared.wire.readiness import NOT_READY_CAUSES
from fleetfed.shared.wire.topics import CLOUD_SITE

_MAX_DEVICES_SHOWN_PER_GATEWAY: Final = 100
"""The ``fleet.devices`` command lists a gateway's remaining devices."""


@dataclass(kw_only=True)
class FleetCommands:
    """The read-only ``fleet.*`` commands."""

    fleet: KnownFleet
    sites: SiteTable
    store: CoordinatorStore
    quarantine: QuarantineList
    clock: Callable[[], int]
    registry: ModelRegistry
    status: StatusPublisher

    def gateways(self, query: commands.ListGateways) -> GatewayPage:
        """Return a page of sites, and totals of the whole fleet."""
        fleet = self.fleet
        limit = min(query.limit, report.MAX_PAGE_ROWS)
        sites = self.sites.observe(self.clock())
        after = tuple(query.after.split("/"))
        remaining = [site for site in sites if site.lineage > after]
        devices = 0
        devices_ready = 0
        for name, count in fleet.device_counts.items():
            devices += count.devices
            if fleet.state(name) is MemberState.READY and not fleet.presences[name].problem:
                devices_ready += count.ready
        status = None
        if query.with_status:
            status = replace(self.status.current(), history=(), audit="")
        return GatewayPage(
            gateways=tuple(map(self._row, remaining[:limit])),
            next="/".join(remaining[limit - 1].lineage) if len(remaining) > limit else "",
            gateways_total=len(sites),
            quarantined=self._quarantine_rows(),
            # The subtrees lack dead sites after a restart, and the rows lack sites that are not placed yet.
            devices=max(devices, sum(site.counts.devices for site in sites)),
            devices_ready=devices_ready,
            status=status,
        )

    def _quarantine_rows(self) -> tuple[QuarantineRow, ...]:
        entries = sorted(self.quarantine.devices.items())[:MAX_LISTED_QUARANTINES]
        return tuple(
            QuarantineRow(device=device, reason=entry.reason, since=entry.since, round=entry.round, by=entry.by)
            for device, entry in entries
        )

    async def devices(self, query: commands.ListDevices) -> DevicePage:
        """Return a page of the devices that match a query."""
        lists = dict(self.fleet.lists)
        quarantined = self.quarantine.devices
        sites = self.sites.observe(self.clock())
        # Listing a large fleet takes about a second, so use a thread to keep rounds running.
        page = await asyncio.to_thread(
            list_devices,
            lists,
            query,
            offline_gateways=self._offline_gateways(sites),
            quarantined=quarantined,
            now=self.clock(),
            releases=self.registry.releases.named,
            site_gateways={site.place.site: site.place.gateway for site in sites},
        )
        return replace(page, sites_not_ready=not_ready(site for site in sites if query.site in ("", site.place.site)))

    async def reported_ids(self, query: commands.ListReportedIds) -> ReportedIdPage:
        """Return a page of the IDs in the gateways' lists."""
        lists = dict(self.fleet.lists)
        sites = self.sites.observe(self.clock())
        truncated_lists = {gateway for gateway, device_list in lists.items() if device_list.truncated}
        top_tier = {site.place.site for site in sites if site.place.gateway in truncated_lists}
        truncated_sites = tuple(site.place.site for site in sites if site.lineage[0] in top_tier)
        page = await asyncio.to_thread(list_reported_ids, lists.values(), query)
        return replace(page, truncated_sites=truncated_sites)

    def _offline_gateways(self, sites: Sequence[Site]) -> set[str]:
        present = (MemberState.READY, MemberState.SLEEPING)
        direct = {name for name in self.fleet.lists if self.fleet.state(name) not in present}
        return direct | {site.place.gateway for site in sites if not site.state.is_present}

    def member(self, query: commands.ShowMember) -> GatewayDetails | DeviceDetails:
        """Return one site with its devices, or one device. An ID takes precedence over a site's name."""
        name = query.id
        sites = {site.place.site: site for site in self.sites.observe(self.clock())}
        for site in sites.values():
            if site.place.gateway == name:
                return self._details(site, sites)
        gateway, summary = self.fleet.device(name) or ("", None)
        if summary is not None and summary.site in sites:
            gateway = sites[summary.site].place.gateway
        facts: Table = {}
        for source in filter(None, (self.store.device(name), summary)):
            facts |= to_table(source)
        if facts:
            return schema.build(DeviceDetails, facts | {"kind": "device", "gateway": gateway})
        if name in sites:
            return self._details(sites[name], sites)
        raise CommandError(
            "no_such_member",
            f"{name} is not a site or a gateway, is not in any device list, and has never contributed. "
            "See `fleetfed fleet list`.",
        )

    def _details(self, site: Site, sites: dict[str, Site]) -> GatewayDetails:
        top_tier_gateway = sites[site.lineage[0]].place.gateway
        listed = self.fleet.lists.get(top_tier_gateway, DeviceList())
        members = tuple(device for device in listed.devices if device.site == site.place.site)
        return GatewayDetails(
            **vars(self._row(site)),
            kind="gateway",
            members=members[:_MAX_DEVICES_SHOWN_PER_GATEWAY],
            truncated=listed.truncated or len(members) > _MAX_DEVICES_SHOWN_PER_GATEWAY,
        )

    def _row(self, site: Site) -> GatewayRow:
        place = site.place
        presence = site.presence
        counts = site.counts
        notes = _site_notes(site)
        if presence is not None:
            contested = self.fleet.contested_at(place.gateway)
            notes += member_notes(contested=contested, clock_offset=presence.clock_offset, now=self.clock())
            notes += filter(None, [format_mismatch("it", presence), too_old_note(presence)])
        return GatewayRow(
            id=place.gateway,
            site=place.site,
            state=site.state,
            parent="" if place.parent == CLOUD_SITE else place.parent,
            depth=len(site.lineage) - 1,
            last_contact=site.last_contact,
            since=None if presence is None else presence.since,
            software=None if presence is None else presence.software,
            notes=tuple(notes),
            devices=counts.devices,
            ready=counts.ready,
            sleeping=counts.sleeping,
            lost=counts.lost,
            model_version=counts.model_version,
            round=counts.round,
            answered=counts.answered,
            expected=counts.expected,
        )


def _site_notes(site: Site) -> list[str]:
    notes = []
    if site.place.parent != CLOUD_SITE and len(site.lineage) == 1:
        notes.append(f"its parent {site.place.parent} has no gateway")
    if site.state is SiteState.DOWN and site.presence and site.presence.state is MemberState.DISCONNECTED:
        notes.append("stopped on purpose")
    if site.state is SiteState.NOT_READY and site.presence and site.presence.problem in NOT_READY_CAUSES:
        notes.append(f"not ready: {site.presence.problem}")
    if site.unplaced:
        notes.append(f"reports on unknown sites ({site.unplaced}): run `fleetfed keys publish`")
    return notes
