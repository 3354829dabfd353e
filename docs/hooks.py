"""MkDocs hook that adds examples and exit codes to the command line reference, because mkdocs-click omits epilogs."""

from __future__ import annotations

import inspect

import click

from fleetfed.cli.app import cli


def on_pre_build(**_: object) -> None:
    """Prepare the commands before mkdocs-click reads them."""
    _move_epilogs(cli)


def _move_epilogs(command: click.Command) -> None:
    """Move the epilogs of a command and its subcommands to the end of their descriptions."""
    if command.epilog:
        # A leading backspace marks a preformatted paragraph.
        paragraphs = (
            f"```text{each[1:]}\n```" if each.startswith("\b") else each for each in command.epilog.split("\n\n")
        )
        command.help = "\n\n".join([inspect.cleandoc(command.help or ""), *paragraphs])
        command.epilog = None
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if child := command.get_command(context, name):
                _move_epilogs(child)
