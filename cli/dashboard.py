"""`fleetfed dashboard`: open the fleet dashboard in a browser."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import click

from fleetfed.cli import output
from fleetfed.cli.options.control import control_options, operator_config
from fleetfed.sdk.client.control import ControlClient
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.operator_file import find_operator_file
from fleetfed.shared.system.files import write_atomic


@click.command(
    epilog=output.example(
        "fleetfed dashboard",
        "fleetfed dashboard --read-only --port 8765",
        "fleetfed dashboard --save fleet.html",
    )
)
@click.option(
    "--port", type=click.IntRange(0, 65535), default=0, help="Port to listen on at 127.0.0.1 (0 for any free port)."
)
@click.option(
    "--all-interfaces", is_flag=True, help="For a container whose port is published on 127.0.0.1. There is no TLS."
)
@click.option("--read-only", is_flag=True, help="Hide the controls and device names, and reject commands.")
@click.option("--open", "open_", is_flag=True, help="Open the dashboard in a browser.")
@click.option(
    "--save",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Save an offline snapshot of the dashboard to this file and exit.",
)
@control_options
def dashboard(
    port: int, all_interfaces: bool, read_only: bool, open_: bool, save: Path | None, config: Path, timeout: float
) -> None:
    """Open the fleet dashboard in a browser.

    By default, the dashboard is reachable only from this machine, at the printed address. Press Ctrl-C to stop it. The
    rounds continue.
    """
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(
            _run(config, timeout, port=port, all_interfaces=all_interfaces, read_only=read_only, open_=open_, save=save)
        )


async def _run(
    config: Path, timeout: float, *, port: int, all_interfaces: bool, read_only: bool, open_: bool, save: Path | None
) -> None:
    from fleetfed.sdk.client.dashboard import page
    from fleetfed.sdk.client.dashboard.feed import Feed
    from fleetfed.sdk.client.dashboard.server import DEFAULT_HOST, Dashboard

    async with ControlClient(operator_config(config), timeout=timeout) as client:
        if save is not None:
            view = await Feed(client).look()
            write_atomic(save, page.saved_copy(view, now=unix_ms()).encode())
            print(f"Saved a snapshot of the dashboard to {save}. It contains device IDs and site names.", flush=True)
            return
        config_argument = "" if config == find_operator_file() else str(config)
        host = "0.0.0.0" if all_interfaces else DEFAULT_HOST  # noqa: S104 - on request
        async with Dashboard(client, host=host, port=port, read_only=read_only, config=config_argument) as server:
            print(f"The dashboard is at {server.address}\nPress Ctrl-C to stop it. The rounds continue.", flush=True)
            if open_:
                await server.open_in_browser()
            await server.wait()
