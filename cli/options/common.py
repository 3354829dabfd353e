"""Options that several commands share."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import reduce, wraps
from pathlib import Path
from typing import Any, TypeVar

import click

from fleetfed.shared.control.errors import NoAnswerError
from fleetfed.shared.control.operator_file import CONFIG_ENV_VARIABLE, SEARCH_ORDER, find_operator_file
from fleetfed.shared.errors import ConfigError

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


def key_directory_option(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the option ``--keys`` for the key directory, whose default depends on the command's ``--config``."""

    @wraps(function)
    def run(*, directory: Path | None, **options: Any) -> Any:
        operator = find_operator_file(options.get("operator") or options.get("config"))
        candidates = [Path("keys"), *([operator.with_name("keys")] if operator else [])]
        return function(directory=directory or next(filter(Path.exists, candidates), candidates[0]), **options)

    text = "Key directory, with the fleet's authority.  [default: ./keys, or keys beside operator.toml]"
    return click.option("--keys", "directory", type=click.Path(path_type=Path, file_okay=False), help=text)(run)


def combined(*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Return a decorator that adds these options to a command, in this order."""
    return lambda function: reduce(lambda inner, option: option(inner), reversed(options), function)


def operator_option(purpose: str) -> Callable[[F], F]:
    """Return the option ``--config`` for commands that also work without the coordinator.

    Args:
        purpose: completes the help sentence "If there is one, ...", which says what the command uses the file for.
    """
    return click.option(
        "--config",
        "-c",
        "operator",
        type=click.Path(path_type=Path, dir_okay=False),
        envvar=CONFIG_ENV_VARIABLE,
        callback=lambda _context, _option, path: find_operator_file(path),
        help=f"Path of operator.toml. If there is one, {purpose}.  [default: {SEARCH_ORDER}]",
    )


def operator_is_named() -> bool:
    """Return whether the user specified ``operator.toml`` explicitly, with ``--config`` or its variable."""
    context = click.get_current_context(silent=True)
    return context is None or context.get_parameter_source("operator") is not click.core.ParameterSource.DEFAULT


def operator_of_fleet(operator: Path | None, fleet: str) -> Path | None:
    """Return ``operator``, or None if the search found a file that belongs to a different fleet than the keys.

    Raises:
        ConfigError: The file or its identity is invalid, or the user named the file of another fleet.
    """
    if operator is None:
        return None
    from fleetfed.sdk.client.control import OperatorConfig

    operator_fleet = OperatorConfig.load(operator).load_identity().certificate.fleet
    if operator_fleet == fleet:
        return operator
    problem = f"{operator} is for the fleet {operator_fleet}, but the keys are for {fleet}"
    if operator_is_named():
        raise ConfigError(f"{problem}. Check --config and --keys.")
    click.echo(f"{problem}, so the coordinator is not contacted.", err=True)
    return None


@contextmanager
def coordinator_optional() -> Iterator[None]:
    """Continue after the block if the coordinator does not answer, unless `operator_is_named`."""
    try:
        yield
    except NoAnswerError as error:
        if operator_is_named():
            raise
        click.echo(f"Continuing without the coordinator: {error}", err=True)
