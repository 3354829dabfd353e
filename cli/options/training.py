"""The options that all training commands share."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import wraps
from typing import Any, Final

import click

from fleetfed.cli.options.common import combined
from fleetfed.shared.assignments import add_assignment
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.messages import Optimizer

_SETTING_OPTION_NAMES: Final = ("epochs", "learning_rate", "optimizer", "fraction", "mode", "target")

_options = combined(
    click.option("--epochs", type=click.IntRange(1, 1000), help="Local epochs per round."),
    click.option("--lr", "learning_rate", type=click.FloatRange(0, min_open=True), help="The devices' learning rate."),
    click.option(
        "--optimizer", type=click.Choice([optimizer.value for optimizer in Optimizer]), help="The devices' optimizer."
    ),
    click.option(
        "--fraction",
        type=click.FloatRange(0, 1, min_open=True),
        help="Fraction of the devices that each round selects.",
    ),
    click.option(
        "--mode",
        type=click.Choice(["plain", "secure"]),
        help="With secure aggregation, each round reveals only sums. In plain mode, gateways can read updates.",
    ),
    click.option("--target", type=click.FloatRange(0), help="Stop when the monitored metric reaches this value."),
    click.option(
        "--set",
        "assignments",
        multiple=True,
        metavar="KEY=VALUE",
        help="Override any setting in [rounds], such as training.momentum=0. Repeatable.",
    ),
)


def training_options(*extra_names: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that adds the options. The command gets them as ``settings``, a ``[rounds]`` table.

    Args:
        extra_names: the command's own options that are settings too. Like the others, they are omitted unless given.
    """

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(command)
        def with_settings(*, assignments: tuple[str, ...], **options: Any) -> Any:
            from fleetfed.sdk.settings import as_toml, nest

            named = {name: options.pop(name) for name in (*_SETTING_OPTION_NAMES, *extra_names)}
            explicit = as_toml({name: value for name, value in named.items() if value != ()})
            return command(settings=nest(with_assignments(nest(explicit), assignments)), **options)

        return _options(with_settings)

    return decorate


def with_assignments(table: dict[str, Any], assignments: Iterable[str]) -> dict[str, Any]:
    """Add each ``KEY=VALUE`` of the option ``--set`` to a table, and return it."""
    for text in assignments:
        try:
            add_assignment(table, text)
        except ConfigError as error:
            raise click.UsageError(f"--set {error}") from error
    return table
