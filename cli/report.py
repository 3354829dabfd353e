"""`fleetfed report`: report the costs and accuracy gains of rounds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

from fleetfed.cli import output
from fleetfed.cli.options.control import connected, control_options
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.pages import ask_costs
from fleetfed.shared.control.commands import CostGroup, ListCosts
from fleetfed.shared.control.replies import CostPage, CostRow
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.system import console
from fleetfed.shared.system.output import format_size
from fleetfed.shared.wire.metric import Metric
from fleetfed.shared.wire.topics import CLOUD_SITE

_COST_GROUPS: Final = tuple(group.value for group in CostGroup)


@click.command(epilog=output.example("fleetfed report", "fleetfed report --by owner --first 100 --last 199 --json"))
@click.option(
    "--by",
    "groups",
    type=click.Choice(_COST_GROUPS),
    multiple=True,
    help="Group the report by round, site or owner.  [default: all three]",
)
@click.option("--first", type=click.IntRange(1), default=1, help="First round to include.")
@click.option("--last", type=click.IntRange(1), help="Last round to include.")
@control_options
@output.json_option
def report(groups: tuple[str, ...], first: int, last: int | None, config: Path, timeout: float, as_json: bool) -> None:
    """Report traffic, CPU time, energy, cost and accuracy gain by round, site and owner.

    Energy and cost are estimated from the [costs] table in coordinator.toml.
    """
    query = ListCosts(first=first, last=last or ListCosts.last)
    pages = connected(config, lambda client: _fetch(client, query, groups or _COST_GROUPS), timeout=timeout)
    result = [*pages.values()][-1]
    if as_json:
        common = {name: value for name, value in to_table(result).items() if name not in ("rows", "more")}
        output.print_json(common | {f"{group}s": page.rows for group, page in pages.items()})
    elif not result.last:
        console.print_lines("no costs are recorded for these rounds; see `fleetfed round list`")
    else:
        for group, page in pages.items():
            _print_table(group, page)
        console.print_lines(*_notes(result))


async def _fetch(client: ControlClient, query: ListCosts, groups: Sequence[str]) -> dict[str, CostPage]:
    pages = {}
    for group in groups:
        page = pages[group] = await ask_costs(client, replace(query, by=CostGroup(group)))
        # Pin the last round, so that a round that ends between two requests does not appear in only some tables.
        query = replace(query, last=page.last or query.last)
    return pages


def _print_table(group: str, result: CostPage) -> None:
    in_points = result.metric in (Metric.ACCURACY, Metric.F1)
    columns = (group, "updates>", "up>", "down>", "device CPU>", "server CPU>", "training>", "Wh>")
    gain = "points gained>" if in_points else "error reduction>"
    rows = [_cells(row, in_points=in_points) for row in (*result.rows, result.total)]
    output.table((*columns, f"{result.prices.currency}>", gain), rows, spare=("server CPU", "training", "updates"))
    print()


def _cells(row: CostRow, *, in_points: bool) -> tuple[object, ...]:
    money = "-" if row.money is None else f"{row.money:,.4f}"
    if row.gain is None:
        gain = "-"
    elif in_points:
        gain = f"{100 * row.gain:+.2f}"
    else:
        gain = f"{row.gain:+.4g}"
    return (
        _name(row),
        row.updates,
        format_size(row.bytes_up),
        format_size(row.bytes_down),
        f"{row.device_processor_seconds:,.1f} s",
        f"{row.server_processor_seconds:,.1f} s",
        f"{row.training_seconds:,.1f} s",
        f"{row.watt_hours:,.4f}",
        money,
        gain,
    )


def _name(row: CostRow) -> object:
    if row.site is not None:
        return "(coordinator)" if row.site == CLOUD_SITE else row.site
    if row.owner is not None:
        return row.owner or "(none)"
    return row.round or "total"


def _notes(result: CostPage) -> list[str]:
    prices = result.prices
    total = result.total
    notes = [
        (
            f"Rounds {result.first} to {result.last}. Each round's gain is attributed to sites and owners in "
            "proportion to their updates."
        ),
        (
            f"Energy is estimated at {prices.device_watts:g} W per busy device core and {prices.server_watts:g} "
            "W per busy server core."
        ),
    ]
    if total.money is None:
        notes.append("No prices are configured. Set them under [costs] in coordinator.toml.")
    if total.unmeasured:
        notes.append(
            f"{total.unmeasured} updates have no usage data. Devices report none in DP rounds or with telemetry off."
        )
    return notes
