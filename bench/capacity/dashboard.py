"""Measure what it costs to watch a large fleet, in the coordinator and in the program that watches.

    python -m bench.capacity.dashboard [--devices 500 --devices 50000] [--looks 5]

Coordinator and broker are processes as they ship. The gateways are made up: each says once, signed and over TLS, how
many devices it has and which, one in a hundred of them in trouble; nothing trains, and 200 rounds are made up for the
page. ``another command`` is the longest that a second operator waits for an answer while the fleet is looked at; below
it stands the same without anybody who looks.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import itertools
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.support.made_up_fleet import made_up_fleet
from bench.support.process_usage import cpu_seconds
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard import page
from fleetfed.sdk.client.dashboard.feed import Feed
from fleetfed.sdk.client.dashboard.server import ChangeTracker
from fleetfed.sdk.client.dashboard.view import View
from fleetfed.sdk.local import layout
from fleetfed.sdk.local.layout import COORDINATOR_ID
from fleetfed.shared import schema
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.replies import RoundRow
from fleetfed.shared.wire.messages import Command


async def longest_wait(client: ControlClient, during: asyncio.Task[Any]) -> float:
    """Ask one thing after another until a task is done; return the longest wait in seconds."""
    longest = 0.0
    while not during.done():
        began = time.monotonic()
        await client.request(Command.MODEL_LIST, {"limit": 1}, timeout=60)
        longest = max(longest, time.monotonic() - began)
        await asyncio.sleep(0.01)
    return longest


def milliseconds(work: Callable[[], object]) -> float:
    """Median of five."""
    found = []
    for _ in range(5):
        began = time.perf_counter()
        work()
        found.append(time.perf_counter() - began)
    return 1000 * statistics.median(found)


def after_rounds(view: View) -> View:
    """The view after as many rounds as it holds."""
    done = {"outcome": "committed", "mode": "secure", "seconds": 300.0, "update_bytes": 104_000, "patch_bytes": 106_000}
    done |= dict.fromkeys(("expected", "committed", "contributors", "weight"), view.devices_total)
    done |= {"opened": unix_ms(), "closed": unix_ms(), "update_bytes_total": 104_000 * view.devices_total}
    rows = (done | {"round": each, "version": each + 1, "accuracy": 1 - 1 / each} for each in range(1, 201))
    return dataclasses.replace(view, rounds=tuple(schema.build(RoundRow, row) for row in rows))


REDRAW = """() => {
  const began = performance.now();
  drawNow(); drawFigures(); drawFleet();
  document.body.offsetHeight;  // A browser lays out what was drawn when somebody asks.
  return performance.now() - began;
}"""
"""What a page does when devices answered: in JavaScript, with the functions of the page."""


async def opened(copy: str, directory: Path) -> tuple[float, float]:
    """Milliseconds until Chromium has drawn a saved copy, and for what changes in a round; medians of five."""
    from playwright.async_api import async_playwright

    file = directory / "copy.html"
    file.write_text(copy)
    first, again = [], []
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        for _ in range(5):
            page = await browser.new_page()
            await page.goto(file.as_uri())
            first.append(await page.evaluate("performance.getEntriesByType('navigation')[0].domComplete"))
            again.append(await page.evaluate(REDRAW))
            await page.close()
        await browser.close()
    return statistics.median(first), statistics.median(again)


async def measure(devices: int, looks: int, root: Path) -> dict[str, float]:
    """Make a fleet up, and look at it."""
    async with made_up_fleet(devices, root) as (fleet, port):
        pid = fleet.supervisor.pid(COORDINATOR_ID)
        async with (
            ControlClient(fleet.operator(layout.WATCHER_ID, port), timeout=60) as watcher,
            ControlClient(fleet.operator(layout.OPERATOR_ID, port), timeout=60) as other,
        ):
            feed = Feed(watcher)
            while (view := await feed.look()).devices_total < devices:  # noqa: ASYNC110 - another process counts
                await asyncio.sleep(0.1)
            quiet = await longest_wait(other, asyncio.create_task(asyncio.sleep(3)))
            took, waits, before = [], [], cpu_seconds(pid)
            for _ in range(looks):
                began = time.monotonic()
                await feed.look()
                took.append(time.monotonic() - began)
            used = (cpu_seconds(pid) - before) / looks
            for _ in range(looks):
                waits.append(await longest_wait(other, asyncio.create_task(feed.look())))
    view, now = after_rounds(view), unix_ms()
    changes = ChangeTracker()
    changes.since(0, page.content(view, now=now))
    answered = itertools.count(1)

    def update() -> None:
        assert view.status is not None
        newer = dataclasses.replace(view, status=dataclasses.replace(view.status, accepted=next(answered)))
        changes.since(1, page.content(newer, now=now))

    copy = page.saved_copy(view, now=now)
    first, again = await opened(copy, root)
    return {
        "sites": len(fleet.topology.gateways),
        "a look, s": statistics.median(took),
        "processor of the coordinator a look, s": used,
        "another command meanwhile, ms at most": 1000 * max(waits),
        "another command without, ms at most": 1000 * quiet,
        "the page and all its data, kB": len(copy) / 1000,
        "to open it in Chromium, ms": first,
        "to tell the page that a device answered, ms": milliseconds(update),
        "to draw that in Chromium, ms": again,
    }


def main() -> None:
    """Print a column for each size."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, action="append", help="may be repeated; 500 and 50000 by default")
    parser.add_argument("--looks", type=int, default=5)
    options = parser.parse_args()
    sizes = options.devices or [500, 50_000]
    found = []
    for devices in sizes:
        with tempfile.TemporaryDirectory() as directory:
            found.append(asyncio.run(measure(devices, options.looks, Path(directory) / "fleet")))
    print(f"{'devices':<46}" + "".join(f"{devices:>12,}" for devices in sizes))
    for name in found[0]:
        print(f"{name:<46}" + "".join(f"{each[name]:>12,.4g}" for each in found))


if __name__ == "__main__":
    main()
