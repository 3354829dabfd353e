"""Answer the queries about gateways and devices."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.control import report
from fleetfed.cloud_coordinator.coordinator.control.devices import list_devices, member_notes, too_old_note
from fleetfed.cloud_coordinator.coordinator.engine.status import StatusPublisher
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.quarantine_list import QuarantineList
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared import schema
from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import (
    DeviceDetails,
    DevicePage,
    GatewayDetails,
    GatewayPage,
    GatewayRow,
    QuarantineRow,
)
from fleetfed.shared.control.tables import Table, to_table
from fleetfed.shared.wire.devices import DeviceList
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.presence import format_mismatch

_MAX_DEVICES_SHOWN_PER_GATEWAY: Final = 100
"""The ``fleet.devices`` command lists a gateway's remaining devices."""


@dataclass(kw_only=True)
class FleetCommands:
    """The read-only ``fleet.*`` commands."""

    fleet: KnownFleet
    store: CoordinatorStore
    quarantine: QuarantineList
    clock: Callable[[], int]
    registry: ModelRegistry
    status: StatusPublisher

    def gateways(self, query: commands.ListGateways) -> GatewayPage:
        """Return a page of gateways, and totals of the whole fleet."""
        fleet = self.fleet
        limit = min(query.limit, report.MAX_PAGE_ROWS)
        names = fleet.presences.keys() | fleet.device_counts.keys()
        remaining = sorted(name for name in names if name > query.after)
        gateways = tuple(self._gateway(name) for name in remaining[:limit])
        devices = 0
        devices_ready = 0
        for name, count in fleet.device_counts.items():
            devices += count.devices
            if fleet.state(name) is MemberState.READY:
                devices_ready += count.ready
        status = None
        if query.with_status:
            status = replace(self.status.current(), history=(), audit="")
        return GatewayPage(
            gateways=gateways,
            next=remaining[limit - 1] if len(remaining) > limit else "",
            gateways_total=len(names),
            quarantined=self._quarantine_rows(),
            devices=devices,
            devices_ready=devices_ready,
            status=status,
        )

    def _quarantine_rows(self) -> tuple[QuarantineRow, ...]:
        entries = sorted(self.quarantine.devices.items())[: report.MAX_PAGE_ROWS]
        return tuple(
            QuarantineRow(device=device, reason=entry.reason, since=entry.since, round=entry.round, by=entry.by)
            for device, entry in entries
        )

    async def devices(self, query: commands.ListDevices) -> DevicePage:
        """Return a page of the devices that match a query."""
        lists = dict(self.fleet.lists)
        quarantined = self.quarantine.devices
        offline_gateways = {
            name for name in lists if self.fleet.state(name) not in (MemberState.READY, MemberState.SLEEPING)
        }
        # Listing a large fleet takes about a second, so use a thread to keep rounds running.
        return await asyncio.to_thread(
            list_devices,
            lists,
            query,
            offline_gateways=offline_gateways,
            quarantined=quarantined,
            now=self.clock(),
            releases=self.registry.releases.named,
        )

    def member(self, query: commands.ShowMember) -> GatewayDetails | DeviceDetails:
        """Return one gateway with its devices, or one device."""
        fleet = self.fleet
        name = query.id
        if name in fleet.presences or name in fleet.device_counts:
            listed = fleet.lists.get(name, DeviceList())
            return GatewayDetails(
                **vars(self._gateway(name)),
                kind="gateway",
                members=listed.devices[:_MAX_DEVICES_SHOWN_PER_GATEWAY],
                truncated=listed.truncated or len(listed.devices) > _MAX_DEVICES_SHOWN_PER_GATEWAY,
            )
        gateway, summary = fleet.device(name) or ("", None)
        facts: Table = {}
        for source in filter(None, (self.store.device(name), summary)):
            facts |= to_table(source)
        if not facts:
            raise CommandError(
                "no_such_member",
                f"{name} is not in any gateway's device list and has never contributed. See `fleetfed fleet list`.",
            )
        return schema.build(DeviceDetails, facts | {"kind": "device", "gateway": gateway})

    def _gateway(self, name: str) -> GatewayRow:
        row = GatewayRow(id=name, state=self.fleet.state(name))
        if (presence := self.fleet.presences.get(name)) is not None:
            contested = self.fleet.contested_at(name)
            notes = member_notes(contested=contested, clock_offset=presence.clock_offset, now=self.clock())
            notes += filter(None, [format_mismatch("it", presence), too_old_note(presence)])
            row = replace(row, since=presence.since, software=presence.software, notes=tuple(notes))
        if (count := self.fleet.device_counts.get(name)) is None:
            return row
        return replace(
            row,
            site=count.site,
            level=count.level,
            devices=count.devices,
            ready=count.ready,
            sleeping=count.sleeping,
            lost=count.lost,
            model_version=count.model_version,
            round=count.round,
            answered=count.answered,
            expected=count.expected,
        )
