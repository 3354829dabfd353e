"""`fleetfed data`: describe the devices' data without collecting it."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from fleetfed.cli import output
from fleetfed.cli.options.control import control_options, operator_config
from fleetfed.cli.options.data import column_options, file_options
from fleetfed.shared.assignments import parse_labels
from fleetfed.shared.system import console

if TYPE_CHECKING:
    from fleetfed.shared.aggregate.statistics import Counts, Statistics

_BAR_CHARACTERS: Final = " ▁▂▃▄▅▆▇█"


@click.group(epilog=output.example("fleetfed data describe"))
def data() -> None:
    """Describe the devices' data without collecting it."""


@data.command(
    epilog=output.example(
        "fleetfed data describe",
        "fleetfed data describe --class-name walk --class-name fall --json",
        "fleetfed data describe recordings/",
    )
)
@click.argument("directory", required=False, type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option("--bins", type=click.IntRange(0, 64), default=16, show_default=True, help="Bins in each histogram.")
@click.option(
    "--class-name", "class_names", multiple=True, help="Name of a class, if the labels are strings. Repeat for each."
)
@click.option("--label", "labels", multiple=True, metavar="NAME=VALUE", help="Use only devices with this label.")
@column_options
@file_options
@control_options
@output.json_option
def describe(
    directory: Path | None,
    bins: int,
    class_names: tuple[str, ...],
    labels: tuple[str, ...],
    label_columns: tuple[str, ...],
    ignore: tuple[str, ...],
    encoding: str,
    decimal: str | None,
    processing: str,
    config: Path,
    timeout: float,
    as_json: bool,
) -> None:
    """Show counts, class shares, means, standard deviations, histograms and missing values.

    The fleet computes these statistics in three rounds, which use secure aggregation if the training rounds do. No
    model is needed. To describe local data instead, pass a DIRECTORY with one file per device.
    """
    from fleetfed.sdk.data.sources import by_device
    from fleetfed.sdk.fleet import Fleet
    from fleetfed.sdk.statistics import statistics

    given = {"label": list(label_columns), "ignore": list(ignore), "encoding": encoding, "decimal": decimal}
    reading = {name: value for name, value in (given | {"processing": processing}).items() if value}
    if directory is None:
        if reading:
            raise click.UsageError(
                "--encoding, --decimal, --label-column, --ignore and --processing need a DIRECTORY. Devices set them "
                "under [data]."
            )
        selected = parse_labels(labels)
        fleet = Fleet(operator_config(config), timeout=timeout)
        stats = fleet.statistics(bins=bins, class_names=class_names, labels=selected, progress=not as_json)
    elif labels:
        raise click.UsageError("--label selects devices of a running fleet. Omit it, or omit DIRECTORY.")
    else:
        tables = {name: {"path": path, **reading} for name, path in by_device(directory).items()}
        stats = statistics(tables, bins=bins, class_names=class_names)
    if as_json:
        fields = asdict(stats) | {"class_shares": stats.class_shares}
        output.print_json({name: value if isinstance(value, int) else value.tolist() for name, value in fields.items()})
    else:
        _show(stats, class_names)


def _show(stats: Statistics, class_names: tuple[str, ...]) -> None:
    print(f"{stats.examples:,} examples on {stats.devices:,} devices")
    if stats.left_out:
        print(
            f"Devices that were left out, usually for not having these {len(stats.mean)} features: {stats.left_out:,}"
        )
    print()
    columns = zip(stats.count, stats.missing, stats.mean, stats.std, stats.edges, stats.histogram, strict=True)
    output.table(
        ("feature>", "values>", "missing>", "mean>", "std>", "histogram"),
        (
            (number, int(count), int(missing), f"{mean:.6g}", f"{std:.4g}", _bars(bins, edges[0], edges[-1]))
            for number, (count, missing, mean, std, edges, bins) in enumerate(columns)
        ),
    )
    if stats.class_counts.size:
        print()
        names = dict(enumerate(map(console.printable, class_names)))
        classes = enumerate(zip(stats.class_counts, stats.class_shares, strict=True))
        rows = ((names.get(number, number), int(count), f"{share:.1%}") for number, (count, share) in classes)
        output.table(("class", "labels>", "share>"), rows)
    if stats.other_labels:
        print(f"\n{stats.other_labels:,} targets are not counted by class.")
        print("That is normal for regression and for several outputs. To count class names, pass --class-name.")


def _bars(counts: Counts, low: float, high: float) -> str:
    if not counts.any():
        return ""
    heights = -(-counts * (len(_BAR_CHARACTERS) - 1) // counts.max())
    return f"{low:>10.4g} {''.join(_BAR_CHARACTERS[height] for height in heights)} {high:.4g}"
