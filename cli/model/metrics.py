"""`fleetfed model metrics`: show the last round's metrics per class and per site."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path

import click

from fleetfed.cli import output
from fleetfed.cli.options.control import connected, control_options
from fleetfed.sdk.client.pages import ask_metrics
from fleetfed.shared.model.scoring.measurement import Measurement
from fleetfed.shared.system import console
from fleetfed.shared.wire.metric import IN_PERCENT_KEY, Metric

metric_option = partial(click.option, type=click.Choice([metric.value for metric in Metric]))
"""Add an option whose value is the name of a metric."""


@click.command(epilog=output.example("fleetfed model metrics", "fleetfed model metrics --site north --matrix"))
@click.option("--site", default="", help="Show the held-out metrics of this site only.")
@click.option("--matrix", is_flag=True, help="Also show the confusion matrix.")
@control_options
@output.json_option
def metrics(site: str, matrix: bool, config: Path, timeout: float, as_json: bool) -> None:
    """Show the last round's metrics per class and per site.

    A validation set always has metrics per class. Devices report per-class metrics if the setting `metrics` is set, and
    after `fleetfed round evaluate --metric recall`. A site is shown if it has at least minimum_cohort contributors.
    """
    report = connected(config, lambda client: ask_metrics(client, site=site), timeout=timeout)
    if as_json:
        output.print_json(report)
        return
    if report.validation is not None:
        _show(report.validation, "the validation set", report.class_names, matrix=matrix)
    if (holdout := report.holdout) is not None:
        _show(holdout, f"the held-out examples of {holdout.devices} devices", report.class_names, matrix=matrix)
    if report.sites:
        _print_table(
            "site",
            {
                name: {"devices": measurement.devices, **measurement.values}
                for name, measurement in report.sites.items()
            },
        )
    if report.main is None:
        console.print_lines(
            "no metrics per class yet, or your role may not read them. For a classifier, an operator of the whole "
            "fleet can run `fleetfed round evaluate --metric recall`"
        )


def _show(measurement: Measurement, source: str, names: Sequence[str], *, matrix: bool) -> None:
    values = ", ".join(f"{name} {value:.4g}" for name, value in measurement.values.items() if name != IN_PERCENT_KEY)
    if IN_PERCENT_KEY in measurement.values:
        values += " (errors in % of range)"
    noise = f" (DP noise: {measurement.noise:.1%} of all counts)" if measurement.noise else ""
    console.print_lines(f"version {measurement.version} on {source}: {values}{noise}")
    if classes := measurement.by_class(names):
        _print_table("class", classes)
    if matrix and measurement.matrix:
        rows = zip(classes, measurement.matrix, strict=True)
        _print_table(
            "true \\ predicted", {name: dict(zip(classes, row, strict=True)) for name, row in rows}, counts=True
        )
    elif matrix and classes:
        console.print_lines(
            "there is no confusion matrix, because the model is multi-label, detects objects or has too many classes"
        )
    print()


def _print_table(kind: str, rows: Mapping[str, Mapping[str, float | None]], *, counts: bool = False) -> None:
    def cell(column: str, value: float | None) -> str:
        if value is None:
            return "-"
        is_count = counts or column in ("support", "devices")
        if is_count and value % 1 == 0:
            return f"{value:.0f}"
        return f"{value:.3f}"

    columns = list(dict.fromkeys(chain.from_iterable(rows.values())))
    if not counts:
        columns.sort(key=_column_rank)
    lines = []
    for name, row in rows.items():
        cells = [cell(column, row.get(column)) for column in columns]
        lines.append((name, *cells))
    headings = [f"{column}>" for column in columns]
    output.table((kind, *headings), lines)


def _column_rank(name: str) -> int:
    """Sort metrics in the order of their definition, after all other columns."""
    if name in set(Metric):
        return list(Metric).index(Metric(name))
    return -1
