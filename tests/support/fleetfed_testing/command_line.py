"""Run `fleetfed` in this process."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from fleetfed.cli.app import run


def call(capsys: pytest.CaptureFixture[str], *arguments: object) -> tuple[int, Any]:
    """Run a command with ``--json``; return its exit code and its output."""
    code = run([*map(str, arguments), "--json"])
    return code, json.loads(capsys.readouterr().out)


def vault(keys: Path) -> Path:
    """Move the offline keys out of a key directory; return where they are."""
    directory = keys.parent / "vault"
    (keys / "trust" / "offline").rename(directory)
    return directory


Shell = Callable[[str], Awaitable[str]]
"""Runs a command line that must succeed, and returns its output on one line."""


def commands(command: click.Command, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield a command and all below it, each with the words that lead to it."""
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None
            yield from commands(child, (*path, name))


async def run_module(module: str, *words: object, code: int = 0) -> str:
    """Run ``fleetfed.MODULE`` as a process that must exit with ``code``, and return its output."""
    command = (sys.executable, "-P", "-m", f"fleetfed.{module}", *map(str, words))
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    printed = (await process.communicate())[0].decode()
    assert process.returncode == code, printed
    return printed
