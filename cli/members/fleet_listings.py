"""Gather what `fleet list`, `devices` and `show` print: the coordinator's replies, completed with the hub's devices."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from fleetfed.cli.options.control import ask, connected, operator_config
from fleetfed.cli.options.names import to_member_id
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.enrolled import Unreported, UnreportedRow, ask_enrolled, find_unreported
from fleetfed.sdk.client.names import ask_names, search_names
from fleetfed.sdk.client.pages import ask_devices, ask_gateways
from fleetfed.shared.control.commands import ListDevices, ShowMember
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.control.replies import DevicePage, GatewayDetails
from fleetfed.shared.control.tables import Table, to_table
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.system import console
from fleetfed.shared.wire.devices import DeviceSummary
from fleetfed.shared.wire.hub import EnrolledRow

UNREPORTED_STATE: Final = "unreported"
"""The state of an enrolled device that no gateway reports."""
NO_GATEWAY_STATE: Final = "no_gateway"
"""The state of a site that has enrolled devices, but no row at the coordinator."""
_MAX_UNREPORTED_PER_SITE: Final = 100
"""`fleet devices` lists a site's remaining ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HubDevices:
    """What the hub knows about the fleet's devices.

    Attributes:
        enrolled: The devices that are not revoked; None if the fleet has no hub, or if the hub did not list them.
        names: The devices' names by ID.
        problem: Why the hub did not list them; empty if it did, or if there is no hub.
    """

    enrolled: Sequence[EnrolledRow] | None = None
    names: Mapping[str, str] = field(default_factory=dict)
    problem: str = ""

    def at_site(self, site: str) -> list[EnrolledRow]:
        """Return the enrolled devices of a site, or all of them for an empty name."""
        return [device for device in self.enrolled or () if site in ("", device.site)]

    def marked(self, table: Table) -> Table:
        """Return a command's result, with the key ``incomplete`` if it may lack enrolled devices."""
        return table | {"incomplete": self.problem} if self.problem else table


def ask_hub(config: Path, *, with_names: bool = True) -> HubDevices:
    """Return the hub's devices. If it does not list them, print a warning instead of raising."""
    operator = operator_config(config)
    if not operator.hub:
        return HubDevices()
    try:
        enrolled = ask_enrolled(operator)
        return HubDevices(enrolled=enrolled, names=ask_names(operator) if with_names else {})
    except FleetFedError as error:
        _warn(f"the list may be incomplete, because it lacks names, and devices that no gateway reports: {error}")
        return HubDevices(problem=str(error))


def list_sites(config: Path, *, timeout: float) -> Table:
    """Return all sites, each with its number of enrolled devices if the hub lists them. Raises like `connected`."""
    page = connected(config, ask_gateways, timeout=timeout)
    hub = ask_hub(config, with_names=False)
    table = to_table(page)
    if hub.enrolled is None:
        return hub.marked(table)
    counts = Counter(device.site for device in hub.enrolled)
    for row in table["gateways"]:
        row["enrolled"] = counts.pop(row["site"], 0)
    table["devices_enrolled"] = len(hub.enrolled)
    table["sites_without_gateway"] = dict(sorted(counts.items()))
    return table


def list_devices(config: Path, query: ListDevices, hub: HubDevices, *, timeout: float) -> DevicePage:
    """Return the devices that match a query, the unreported ones first. Raises like `connected`."""
    candidates = [device for device in hub.at_site(query.site) if _would_match(device, query, hub.names)]
    named_query, warning = search_names(query, hub.names)
    if warning:
        console.print_lines(warning, file=sys.stderr)

    async def ask_both(client: ControlClient) -> tuple[DevicePage, Unreported]:
        return await ask_devices(client, named_query), await find_unreported(client, candidates)

    page, unreported = connected(config, ask_both, timeout=timeout)
    _warn_of_truncated_lists(unreported)
    if not unreported.devices:
        return page
    count = len(unreported.devices)
    return replace(
        page,
        devices=(*unreported.devices, *page.devices)[: query.limit],
        matched=page.matched + count,
        counts=replace(page.counts, state=page.counts.state | {UNREPORTED_STATE: count}),
    )


def _would_match(device: EnrolledRow, query: ListDevices, names: Mapping[str, str]) -> bool:
    """Return whether a device matches if it is unreported. It then has no labels, last round, software or release."""
    if query.labels or query.outcome or query.reason or query.software or query.behind:
        return False
    if query.state not in ("", UNREPORTED_STATE):
        return False
    texts = (device.id, device.site, names.get(device.id, ""))
    return any(query.search.lower() in text.lower() for text in texts)


def state_of(device: DeviceSummary) -> str:
    """Return a device's state as operators see it."""
    return UNREPORTED_STATE if isinstance(device, UnreportedRow) else device.state.value


def device_table(device: DeviceSummary, names: Mapping[str, str]) -> Table:
    """Return a device's row as a table, with its name if it has one."""
    table = to_table(device) | {"state": state_of(device)}
    if device.id in names:
        table["name"] = names[device.id]
    return table


def show_member(config: Path, text: str, hub: HubDevices, *, timeout: float) -> Table:
    """Return the device or the site that ``text`` specifies, even if only the hub knows it.

    Raises:
        RejectedError: Neither the coordinator nor the hub knows it. Other errors are as for `to_member_id`.
    """
    member = text
    details = None
    try:
        member = to_member_id(text, config, timeout=timeout)
        details = ask(config, ShowMember(id=member), timeout=timeout)
    except RejectedError as error:
        is_known = any(member in (device.id, device.site) for device in hub.enrolled or ())
        if error.label != "no_such_member" or not is_known:
            raise

    if isinstance(details, GatewayDetails):
        return _with_enrolled(to_table(details), config, hub, timeout=timeout)
    enrolled = [device for device in hub.enrolled or () if device.id == member]
    if details is None and not enrolled:
        site = {"kind": "site", "site": member, "state": NO_GATEWAY_STATE, "notes": [], "members": []}
        return _with_enrolled(site, config, hub, timeout=timeout)

    table = {"kind": "device", "id": member} if details is None else to_table(details)
    unreported = _find(config, enrolled, timeout=timeout)
    for row in (*unreported.devices, *unreported.undecided):
        table |= {"site": row.site, "gateway": row.gateway, "state": UNREPORTED_STATE, "notes": list(row.notes)}
    if member in hub.names:
        table["name"] = hub.names[member]
    return table


def _with_enrolled(site: Table, config: Path, hub: HubDevices, *, timeout: float) -> Table:
    """Return a site's table with its number of enrolled devices, and with the unreported ones among its members."""
    if hub.enrolled is None:
        return site
    enrolled = hub.at_site(site["site"])
    unreported = _find(config, enrolled, timeout=timeout)
    _warn_of_truncated_lists(unreported)
    rows = [device_table(row, hub.names) for row in unreported.devices[:_MAX_UNREPORTED_PER_SITE]]
    return site | {
        "enrolled": len(enrolled),
        "members": [*rows, *site["members"]],
        "truncated": site.get("truncated", False) or len(rows) < len(unreported.devices),
    }


def _find(config: Path, enrolled: Sequence[EnrolledRow], *, timeout: float) -> Unreported:
    if not enrolled:
        return Unreported()
    return connected(config, lambda client: find_unreported(client, enrolled), timeout=timeout)


def _warn_of_truncated_lists(unreported: Unreported) -> None:
    for site, count in Counter(device.site for device in unreported.undecided).items():
        _warn(
            f"the gateway's list for site {site} is truncated, and lacks {count:,} of its enrolled devices. Compare "
            "the counts in `fleetfed fleet list`"
        )


def _warn(text: str) -> None:
    console.print_lines(f"warning: {text}", file=sys.stderr)
