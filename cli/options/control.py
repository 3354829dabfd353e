"""Common options and request functions for commands that talk to the coordinator."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from fleetfed.sdk.client.control import DEFAULT_TIMEOUT_SECONDS, ControlClient, OperatorConfig
from fleetfed.shared.control.commands import Operation
from fleetfed.shared.control.operator_file import SEARCH_ORDER, operator_file

R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])
_TASK_META_KEY: Final = "fleetfed.task"


def control_options(function: F) -> F:
    """Add the options ``--config``, ``--task`` and ``--timeout`` to a command."""
    function = click.option(
        "--task",
        metavar="NAME",
        expose_value=False,
        callback=lambda context, _, name: context.meta.update({_TASK_META_KEY: name}),
        help="Task to use, in a fleet that trains several models.",
    )(function)
    function = click.option(
        "--timeout",
        type=click.FloatRange(0.1, 3600),
        default=DEFAULT_TIMEOUT_SECONDS,
        show_default=True,
        help="Seconds to wait for the broker, and then for the coordinator.",
    )(function)
    return config_option(function)


def config_option(function: F) -> F:
    """Add the option ``--config`` to a command that needs an operator."""
    return click.option(
        "--config",
        "-c",
        type=click.Path(path_type=Path, dir_okay=False),
        callback=lambda _context, _option, path: operator_file(path),
        help=f"Path of operator.toml, which specifies your identity and the broker.  [default: {SEARCH_ORDER}]",
    )(function)


def operator_config(path: Path) -> OperatorConfig:
    """Read ``operator.toml``, and apply the current command's ``--task``.

    Raises:
        ConfigError: The file or the task's name is invalid.
    """
    config = OperatorConfig.load(path)
    context = click.get_current_context(silent=True)
    return replace(config, task=name) if context and (name := context.meta.get(_TASK_META_KEY)) else config


def connected(
    path: Path, use: Callable[[ControlClient], Awaitable[R]], *, timeout: float = DEFAULT_TIMEOUT_SECONDS
) -> R:
    """Connect with the configuration in ``path``, and return the result of ``use``.

    Raises:
        ConfigError: The operator's configuration or identity is invalid.
        NoAnswerError: The broker or the coordinator did not answer.
        RejectedError: The coordinator rejected a command.
    """

    async def run() -> R:
        async with ControlClient(operator_config(path), timeout=timeout) as client:
            return await use(client)

    return asyncio.run(run())


def ask(path: Path, operation: Operation[R], *, timeout: float = DEFAULT_TIMEOUT_SECONDS) -> R:
    """Connect as `connected` does, send one command, and return the coordinator's reply."""
    operation.check()
    return connected(path, lambda client: client.ask(operation), timeout=timeout)
