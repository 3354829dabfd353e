"""Request complete lists from the coordinator, which replies in pages.

Every function raises `NoAnswerError` and `RejectedError`, as `ControlClient.ask` does.
"""

from __future__ import annotations

from dataclasses import replace

from fleetfed.sdk.client.control import ControlClient
from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.control.replies import (
    CostPage,
    DevicePage,
    GatewayPage,
    MetricReport,
    ReportedIdPage,
    RoundRow,
    VersionRow,
)


async def ask_rounds(client: ControlClient, *, limit: int, below: int | None = None) -> list[RoundRow]:
    """Return at most ``limit`` finished rounds with a number below ``below``, latest first."""
    rounds: list[RoundRow] = []
    while len(rounds) < limit and below != 1:
        page = await client.ask(commands.ListRounds(limit=limit - len(rounds), below=below))
        if not page.rounds:
            break
        rounds += page.rounds
        below = rounds[-1].round
    return rounds


async def ask_versions(client: ControlClient, *, limit: int) -> list[VersionRow]:
    """Return at most ``limit`` model versions, latest first."""
    versions: list[VersionRow] = []
    below = None
    while len(versions) < limit and below != 1:
        page = await client.ask(commands.ListVersions(limit=limit - len(versions), below=below))
        if not page.versions:
            break
        versions += page.versions
        below = versions[-1].version
    return versions


async def ask_devices(client: ControlClient, query: commands.ListDevices) -> DevicePage:
    """Return the devices that match a query, up to its limit, as one page."""
    merged = await client.ask(query)
    while merged.next and len(merged.devices) < query.limit:
        page = await client.ask(replace(query, limit=query.limit - len(merged.devices), after=merged.next))
        merged = replace(page, devices=merged.devices + page.devices)
    return merged


async def ask_reported_ids(client: ControlClient, *, site: str = "") -> ReportedIdPage:
    """Return the IDs of all devices that gateways list, or those of one site, as one page."""
    page = await client.ask(commands.ListReportedIds(site=site))
    sites = dict(page.sites)
    while page.next:
        page = await client.ask(commands.ListReportedIds(site=site, after=page.next))
        for name, devices in page.sites.items():
            sites[name] = sites.get(name, ()) + devices
    return replace(page, sites=sites)


async def ask_gateways(client: ControlClient, *, with_status: bool = False) -> GatewayPage:
    """Return all gateways as one page, optionally with the status at the time of the first page."""
    merged = await client.ask(commands.ListGateways(with_status=with_status))
    while merged.next:
        page = await client.ask(commands.ListGateways(after=merged.next))
        merged = replace(page, gateways=merged.gateways + page.gateways, status=merged.status)
    return merged


async def ask_costs(client: ControlClient, query: commands.ListCosts) -> CostPage:
    """Return all cost rows as one page. Rounds that end during the paging are left out."""
    merged = await client.ask(query)
    while merged.more:
        page = await client.ask(replace(query, last=merged.last, skip=len(merged.rows)))
        merged = replace(page, rows=merged.rows + page.rows)
    return merged


async def ask_metrics(client: ControlClient, *, site: str = "") -> MetricReport:
    """Return the metrics of the last round with all sites, or those of one site."""
    report = await client.ask(commands.ShowMetrics(site=site))
    while len(report.sites) < report.sites_total:
        sites = report.sites | (await client.ask(commands.ShowMetrics(skip=len(report.sites)))).sites
        # Stop if a page adds no site: a round that ended meanwhile may have fewer sites.
        report = replace(report, sites=sites, sites_total=report.sites_total if sites != report.sites else len(sites))
    return report


async def ask_contributors(client: ControlClient, number: int) -> tuple[str, ...] | None:
    """Return the ids of the devices whose updates count in a round; None if the coordinator does not know them."""
    devices: list[str] = []
    while True:
        try:
            page = await client.ask(commands.ListContributors(round=number, skip=len(devices)))
        except RejectedError:
            return None
        devices += page.devices
        if len(devices) >= page.total:
            return tuple(devices)
