"""The dashboard's list of devices, and their names. The browser gets one page, whatever the size of the fleet."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.view import View
from fleetfed.sdk.client.names import ask_names, search_names
from fleetfed.shared.control.commands import ListDevices
from fleetfed.shared.control.tables import Table, to_table
from fleetfed.shared.errors import FleetFedError

PAGE: Final = 50
_REFRESH: Final = 15.0
"""Seconds between two requests for the names."""


class DeviceDirectory:
    """Combines the coordinator's devices with the hub's names. Without `follow_names`, it has no names."""

    def __init__(self) -> None:
        self._names: Mapping[str, str] = {}
        self._problem = ""

    async def follow_names(self, client: ControlClient) -> None:
        """Keep the names current until cancelled."""
        while True:
            try:
                self._names = await asyncio.to_thread(ask_names, client.config)
                self._problem = ""
            except FleetFedError as error:
                self._problem = f"Names may be missing: {error}."
            await asyncio.sleep(_REFRESH)

    def with_names(self, view: View) -> View:
        """Return a view with the names of the devices that it mentions."""
        ids = [each.id for each in view.devices]
        ids += [each.device for each in view.quarantined]
        if view.status is not None:
            ids += [each.member for each in view.status.missing]
        return replace(view, names=self._names_of(ids))

    async def page(self, client: ControlClient, filters: Mapping[str, str]) -> Table:
        """Return one page of the devices that match the browser's filters. Errors are as `ControlClient.ask`."""
        query = ListDevices(
            search=filters.get("search", ""),
            site=filters.get("site", ""),
            state=filters.get("state", ""),
            software=filters.get("software", ""),
            behind="behind" in filters,
            after=filters.get("after", ""),
            limit=PAGE,
        )
        query, warning = search_names(query, self._names)
        found = await client.ask(query)
        names = self._names_of(each.id for each in found.devices)
        return to_table(found) | {"names": names, "warning": warning or self._problem}

    def _names_of(self, ids: Iterable[str]) -> dict[str, str]:
        names = self._names
        return {each: names[each] for each in ids if each in names}
