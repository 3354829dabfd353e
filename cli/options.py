"""Options that commands of `fleetfed` and `fleetfed-enroll` share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

F = TypeVar("F", bound=Callable[..., Any])


def directory_option(default: str, text: str) -> Callable[[F], F]:
    """Return the option ``--dir`` for the directory that a group of commands works on."""
    return click.option(
        "--dir",
        "directory",
        type=click.Path(path_type=Path, file_okay=False),
        default=Path(default),
        show_default=True,
        help=text,
    )


def operator_option(purpose: str, *, search: bool = False) -> Callable[[F], F]:
    """Return the option ``--config`` for commands that also work without the coordinator.

    Args:
        purpose: what the command does with the coordinator, after "If specified,".
        search: whether ``operator.toml`` in the working directory is the default, if it exists.
    """
    here = Path("operator.toml")
    return click.option(
        "--config",
        "-c",
        "operator",
        type=click.Path(path_type=Path, dir_okay=False),
        envvar="FLEETFED_CONFIG",
        callback=lambda _context, _option, given: given or (here if search and here.is_file() else None),
        help=f"Path of operator.toml. If specified{' or in this directory' if search else ''}, {purpose}.",
    )


def reject_partitioning(data: str) -> None:
    """Reject the current command's options for partitioning one file, if ``data`` is already per device.

    Raises:
        click.UsageError: The command line has such an option.
    """
    from fleetfed.sdk.data import datasets

    if not data or not datasets.is_per_device(Path(data)):
        return
    context = click.get_current_context()
    for option in context.command.params:
        given = context.get_parameter_source(option.name or "") is click.core.ParameterSource.COMMANDLINE
        if given and option.opts[0] in ("--devices", "--partition", "--alpha", "--per-device"):
            raise click.UsageError(
                f"{option.opts[0]} applies only to a single data file, but {data} is a directory with one file per "
                "device. Omit the option."
            )
