"""The options that specify how to read a user's data, and how to partition one file among devices."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any

import click

from fleetfed.cli.options.common import combined
from fleetfed.shared.system.plugins import search_in, with_absolute_file

encoding_option = click.option(
    "--encoding",
    metavar="NAME",
    default="",
    help="Encoding of tables and logs without a byte order mark, such as windows-1252.  [default: utf-8]",
)
processing_option = click.option(
    "--processing",
    metavar="FILE.py:FUNCTION",
    default="",
    callback=lambda _context, _option, reference: with_absolute_file(reference),
    help="Your application's preprocessing, as a function (x, y) -> (x, y) that gets all examples after reading.",
)
text_options = combined(
    encoding_option,
    click.option(
        "--decimal", type=click.Choice([".", ","]), help="Decimal mark, if a table does not show what 1,019 means."
    ),
)
file_options = combined(text_options, processing_option)
zone_option = click.option(
    "--zone",
    "zones",
    multiple=True,
    metavar="NAME=OFFSET",
    help="Time zone that a log abbreviates, such as CET=+01:00. Repeatable.",
)
column_options = combined(
    click.option(
        "--label-column",
        "label_columns",
        multiple=True,
        metavar="COLUMN",
        help="Table column to predict. Repeatable.  [default: label]",
    ),
    click.option("--ignore", multiple=True, metavar="COLUMN", help="Table column to ignore, such as a timestamp."),
)
compare_option = click.option(
    "--compare", is_flag=True, help="Compare the result with float32 FedAvg, central training and each device alone."
)


def with_reading(command: Callable[..., Any]) -> Callable[..., Any]:
    """Pass the values of the options above to the command as ``reading``, a `DataConfig` without a path."""

    @wraps(command)
    def run(**kwargs: Any) -> Any:
        from fleetfed.shared.data.config import DataConfig

        names = "encoding", "decimal", "zones", "ignore", "processing"
        settings = {name: value for name in names if (value := kwargs.pop(name, ""))}
        if "processing" in settings:
            search_in(Path())
        if columns := kwargs.pop("label_columns", ()):
            settings["label"] = columns[0] if len(columns) == 1 else columns
        return command(reading=DataConfig(**settings), **kwargs)

    return run


reading_options = combined(column_options, file_options, zone_option, with_reading)


def partition_options(*, max_devices: int | None = None) -> Callable[[Any], Any]:
    """Return a decorator that adds the options which `reject_partitioning` checks."""
    return combined(
        click.option(
            "--devices",
            type=click.IntRange(1, max_devices),
            default=10,
            show_default=True,
            help="Number of devices, if the data is one file.",
        ),
        click.option(
            "--partition",
            type=click.Choice(["dirichlet", "shards", "iid"]),
            default="dirichlet",
            show_default=True,
            help="Partitioning scheme. hmp.npz is always partitioned by volunteer, one per device.",
        ),
        click.option(
            "--alpha",
            type=click.FloatRange(0, min_open=True),
            default=0.5,
            show_default=True,
            help="Dirichlet concentration. Smaller values make the data more non-IID.",
        ),
        click.option(
            "--per-device",
            type=click.IntRange(0),
            default=0,
            help="Maximum number of examples per device. 0 uses the dataset's default.",
        ),
    )


def reject_partitioning(data: str) -> None:
    """Reject the partitioning options if ``data`` already has one file per device.

    Raises:
        click.UsageError: The command line has a partitioning option, although ``data`` needs none.
    """
    from fleetfed.sdk.data.device_files import is_per_device

    if not data or not is_per_device(Path(data)):
        return
    context = click.get_current_context()
    for option in context.command.params:
        is_explicit = context.get_parameter_source(option.name or "") is click.core.ParameterSource.COMMANDLINE
        if is_explicit and option.opts[0] in ("--devices", "--partition", "--alpha", "--per-device"):
            raise click.UsageError(
                f"{option.opts[0]} applies only to a single data file, but {data} is a directory with one file per "
                "device. Omit the option."
            )
