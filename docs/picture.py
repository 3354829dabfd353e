"""Takes the README's picture of the dashboard: a demo fleet in which one device hangs and another is quarantined.

Needs Chromium and `make dev`; takes a minute. ``python docs/picture.py`` writes ``docs/images/dashboard.png``.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from PIL import Image
from playwright.async_api import async_playwright, expect

from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.sdk.client.dashboard.server import Dashboard
from fleetfed.shared.wire.messages import Command

PICTURE: Final = Path(__file__).parent / "images" / "dashboard.png"
DEMO: Final = ("--devices", "24", "--gateways", "3", "--rounds", "14")
SIZE: Final = {"width": 1180, "height": 900}
MINUTE: Final = 60_000


async def take(directory: Path) -> None:
    """Take the picture of the demo that runs in a directory."""
    hanging = json.loads((directory / "d-07" / "state" / "status.json").read_text())["pid"]
    os.kill(hanging, signal.SIGSTOP)
    try:
        async with (
            ControlClient(OperatorConfig.load(directory / "operator.toml")) as client,
            Dashboard(client) as shown,
        ):
            await client.request(
                Command.FLEET_QUARANTINE, {"id": "d-12", "reason": "sensor is broken, replaced on Friday"}
            )
            await client.request(Command.ROUND_START, {"rounds": 8, "aggregation": {"minimum_cohort": 5}})
            async with async_playwright() as playwright:
                browser = await playwright.chromium.launch(
                    executable_path=shutil.which("chromium"), args=["--no-sandbox"]
                )
                page = await browser.new_page(viewport=SIZE, color_scheme="light")
                await page.goto(shown.address)
                await expect(page.locator("#doing")).to_contain_text("22 of 23 devices", timeout=2 * MINUTE)
                await expect(page.locator("#waits")).to_contain_text("d-07", timeout=MINUTE)
                end = await page.locator("#rounds").bounding_box()
                assert end is not None
                clip = {"x": 0, "y": 0, "width": SIZE["width"], "height": end["y"] + end["height"] + 14}
                await page.screenshot(path=PICTURE, clip=clip, full_page=True)
                await browser.close()
    finally:
        os.kill(hanging, signal.SIGCONT)


def main() -> None:
    """Start a demo, take the picture, stop the demo."""
    with tempfile.TemporaryDirectory(prefix="fleetfed-picture-") as place:
        directory = Path(place) / "demo"
        command = (sys.executable, "-P", "-m", "fleetfed.cli", "demo", "--keep", "--dir", directory, *DEMO)
        demo = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        assert demo.stdout is not None
        try:
            next(line for line in demo.stdout if "keeps running" in line)
            asyncio.run(take(directory))
        finally:
            demo.send_signal(signal.SIGINT)
            demo.communicate()
    # A palette takes a third of the bytes, and nobody sees it.
    Image.open(PICTURE).convert("RGB").quantize(128).save(PICTURE, optimize=True)
    print(f"{PICTURE}: {PICTURE.stat().st_size / 1000:.0f} kB")


if __name__ == "__main__":
    main()
