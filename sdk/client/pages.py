"""Request complete lists from the coordinator, which replies in pages.

Every function raises `NoAnswerError` and `RejectedError`, as `ControlClient.ask` does.
"""

from __future__ import annotations

from dataclasses import replace

from fleetfed.sdk.client.control import ControlClient
from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.control.replies import CostPage, DevicePage, GatewayPage, MetricReport, RoundRow, VersionRow


async def ask_rounds(client: ControlClient, *, limit: int, below: int | None = None) -> list[RoundRow]:
    """Return at most ``limit`` finished rounds with a number below ``below``, latest first."""
    found: list[RoundRow] = []
    while len(found) < limit and below != 1:
        page = await client.ask(commands.ListRounds(limit=limit - len(found), below=below))
        if not page.rounds:
            break
        found += page.rounds
        below = found[-1].round
    return found


async def ask_versions(client: ControlClient, *, limit: int) -> list[VersionRow]:
    """Return at most ``limit`` model versions, latest first."""
    found: list[VersionRow] = []
    below = None
    while len(found) < limit and below != 1:
        page = await client.ask(commands.ListVersions(limit=limit - len(found), below=below))
        if not page.versions:
            break
        found += page.versions
        below = found[-1].version
    return found


async def ask_devices(client: ControlClient, query: commands.ListDevices) -> DevicePage:
    """Return the devices that match a query, up to its limit, as one page."""
    found = await client.ask(query)
    while found.next and len(found.devices) < query.limit:
        page = await client.ask(replace(query, limit=query.limit - len(found.devices), after=found.next))
        found = replace(page, devices=found.devices + page.devices)
    return found


async def ask_gateways(client: ControlClient, *, with_status: bool = False) -> GatewayPage:
    """Return all gateways as one page, optionally with the status at the time of the first page."""
    found = await client.ask(commands.ListGateways(with_status=with_status))
    while found.next:
        page = await client.ask(commands.ListGateways(after=found.next))
        found = replace(page, gateways=found.gateways + page.gateways, status=found.status)
    return found


async def ask_costs(client: ControlClient, query: commands.ListCosts) -> CostPage:
    """Return all rows of costs as one page, without the rounds that end in the meantime."""
    found = await client.ask(query)
    while found.more:
        page = await client.ask(replace(query, last=found.last, skip=len(found.rows)))
        found = replace(page, rows=found.rows + page.rows)
    return found


async def ask_metrics(client: ControlClient, *, site: str = "") -> MetricReport:
    """Return the metrics of the last round with all sites, or those of one site."""
    found = await client.ask(commands.ShowMetrics(site=site))
    while len(found.sites) < found.sites_total:
        sites = found.sites | (await client.ask(commands.ShowMetrics(skip=len(found.sites)))).sites
        # A round that ended meanwhile may have fewer sites.
        found = replace(found, sites=sites, sites_total=found.sites_total if sites != found.sites else len(sites))
    return found


async def ask_contributors(client: ControlClient, number: int) -> tuple[str, ...] | None:
    """Return the ids of the devices whose updates count in a round; None if the coordinator does not know them."""
    found: list[str] = []
    while True:
        try:
            page = await client.ask(commands.ListContributors(round=number, skip=len(found)))
        except RejectedError:
            return None
        found += page.devices
        if len(found) >= page.total:
            return tuple(found)
