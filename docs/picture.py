"""Takes the README's picture of the dashboard: the fleet of `make demo` after a short run.

Needs Chromium and `make dev`; takes a minute. ``python docs/picture.py`` writes ``docs/images/dashboard.png``.
"""

from __future__ import annotations

import asyncio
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

PICTURE: Final = Path(__file__).parent / "images" / "dashboard.png"
ROUNDS: Final = 7
"""So few that the accuracy is still rising."""
SIZE: Final = {"width": 1180, "height": 900}
MINUTE: Final = 60_000


async def take(directory: Path) -> None:
    """Take the picture of the demo that has finished its rounds in a directory."""
    async with (
        ControlClient(OperatorConfig.load(directory / "operator.toml")) as client,
        Dashboard(client) as shown,
        async_playwright() as playwright,
    ):
        browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
        page = await browser.new_page(viewport=SIZE, color_scheme="light")
        await page.goto(shown.address)
        await expect(page.locator("#figures")).to_contain_text("10 of 10", timeout=MINUTE)
        await expect(page.locator("#plot svg").first).to_be_visible(timeout=MINUTE)
        await expect(page.locator("#trouble")).to_be_hidden(timeout=MINUTE)
        end = await page.locator("#rounds").bounding_box()
        assert end is not None
        clip = {"x": 0, "y": 0, "width": SIZE["width"], "height": end["y"] + end["height"] + 14}
        await page.screenshot(path=PICTURE, clip=clip, full_page=True)
        await browser.close()
    # A palette takes a third of the bytes, and nobody sees it.
    Image.open(PICTURE).convert("RGB").quantize(128).save(PICTURE, optimize=True)


def main() -> None:
    """Start a demo, take the picture, stop the demo."""
    with tempfile.TemporaryDirectory(prefix="fleetfed-picture-") as place:
        directory = Path(place) / "demo"
        command = (
            sys.executable,
            "-P",
            "-m",
            "fleetfed.cli",
            "demo",
            "--keep",
            "--dir",
            directory,
            f"--rounds={ROUNDS}",
        )
        demo = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        assert demo.stdout is not None
        try:
            next(line for line in demo.stdout if "keeps running" in line)
            asyncio.run(take(directory))
        finally:
            demo.send_signal(signal.SIGINT)
            demo.communicate()
    print(f"{PICTURE}: {PICTURE.stat().st_size / 1000:.0f} kB")


if __name__ == "__main__":
    main()
