"""The dashboard's list of devices, and their names. The browser gets one page, whatever the size of the fleet."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.view import View
from fleetfed.sdk.client.names import ask_names, search_names
from fleetfed.sdk.client.pages import ask_devices
from fleetfed.shared.control.commands import ListDevices
from fleetfed.shared.control.replies import DevicePage, DeviceRow
from fleetfed.shared.control.tables import Table, to_table
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.trust.device_names import display_names, name_order

DEVICES_PER_PAGE: Final = 50
_MAX_SORTED_MATCHES: Final = 500
"""Up to this many matches are sorted together. The coordinator cannot sort by name, so each page fetches them all."""
_NAME_REFRESH_SECONDS: Final = 15.0


class DeviceDirectory:
    """Combines the coordinator's devices with the hub's names. Without `follow_names`, it has no names."""

    def __init__(self) -> None:
        self._names: Mapping[str, str] = {}
        self._display_names: Mapping[str, str] = {}
        self._problem = ""

    async def follow_names(self, client: ControlClient) -> None:
        """Keep the names current until cancelled."""
        while True:
            try:
                self._names = await asyncio.to_thread(ask_names, client.config)
                self._display_names = display_names(self._names)
                self._problem = ""
            except FleetFedError as error:
                self._problem = f"Names may be missing: {error}."
            await asyncio.sleep(_NAME_REFRESH_SECONDS)

    def with_names(self, view: View) -> View:
        """Return a view with the names of the devices that it mentions."""
        ids = [device.id for device in view.devices]
        ids += [row.device for row in view.quarantined]
        if view.status is not None:
            ids += [row.member for row in view.status.missing]
        return replace(view, names=_select(self._display_names, ids))

    async def page(self, client: ControlClient, filters: Mapping[str, str]) -> Table:
        """Return one page of the devices that match the browser's filters. Errors are as `ControlClient.ask`."""
        query = ListDevices(
            search=filters.get("search", ""),
            site=filters.get("site", ""),
            state=filters.get("state", ""),
            software=filters.get("software", ""),
            behind="behind" in filters,
            after=filters.get("after", ""),
            limit=DEVICES_PER_PAGE,
        )
        query, warning = search_names(query, self._names)
        result = await self._sorted_page(client, query)
        if self._names and result.matched > _MAX_SORTED_MATCHES and not warning:
            warning = (
                self._problem or f"With over {_MAX_SORTED_MATCHES} matches, names are sorted only within each page."
            )
        names = _select(self._names, (device.id for device in result.devices))
        return to_table(result) | {"names": names, "warning": warning or self._problem}

    async def _sorted_page(self, client: ControlClient, query: ListDevices) -> DevicePage:
        """Return a page with problem devices first, then sorted by name.

        With few matches, ``query.after`` is an offset into the sorted list. Otherwise it is the coordinator's
        cursor.
        """
        if query.after.isdecimal():
            return await self._page_of_all(client, query, int(query.after))
        result = await client.ask(query)
        if result.next and not query.after and result.matched <= _MAX_SORTED_MATCHES:
            return await self._page_of_all(client, query, 0)
        return replace(result, devices=self._sorted(result.devices))

    async def _page_of_all(self, client: ControlClient, query: ListDevices, start: int) -> DevicePage:
        result = await ask_devices(client, replace(query, after="", limit=_MAX_SORTED_MATCHES))
        end = start + DEVICES_PER_PAGE
        following = str(end) if end < len(result.devices) else result.next
        return replace(result, devices=self._sorted(result.devices)[start:end], next=following)

    def _sorted(self, devices: Iterable[DeviceRow]) -> tuple[DeviceRow, ...]:
        def order(device: DeviceRow) -> tuple[bool, str, str]:
            return not device.has_problem, name_order(self._names.get(device.id, device.id)), device.id

        return tuple(sorted(devices, key=order))


def _select(names: Mapping[str, str], ids: Iterable[str]) -> dict[str, str]:
    return {device_id: names[device_id] for device_id in ids if device_id in names}
