"""Takes the pictures of the labeling page, and of the dashboard for the fleet of `make demo` after a short run.

Needs Chromium and `make dev`; takes a minute. ``python docs/picture.py`` writes them into ``docs/images/``.
"""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Final

from PIL import Image
from playwright.async_api import async_playwright, expect

from fleetfed.device import DataConfig, Examples
from fleetfed.device.labeling.desk import Desk
from fleetfed.device.labeling.server import Server
from fleetfed.models import zoo
from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.sdk.client.dashboard.server import Dashboard
from fleetfed.sdk.data import datasets

PICTURE: Final = Path(__file__).parent / "images" / "dashboard.png"
LABELING_PICTURE: Final = PICTURE.with_name("labeling.png")
DIGIT_NAMES: Final = ("zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine")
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


async def take_labeling(directory: Path) -> None:
    """Take the picture of the labeling page, with a few digits labeled."""
    card = zoo.load_card("digits").with_class_names(DIGIT_NAMES)
    examples, digits = Examples(directory), datasets.digits()
    for number in range(100):
        offered = examples.offer(digits.x[number])
        if number < 7:
            examples.label(offered, DIGIT_NAMES[digits.y[number]])
    with Server(Desk(DataConfig(path=directory), card), 0) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--no-sandbox"])
            page = await browser.new_page(viewport={"width": 980, "height": 424}, color_scheme="light")
            await page.goto(server.address)
            await expect(page.locator("canvas")).to_be_visible(timeout=MINUTE)
            await page.screenshot(path=LABELING_PICTURE)
        server.shutdown()
    Image.open(LABELING_PICTURE).convert("RGB").quantize(128).save(LABELING_PICTURE, optimize=True)


def main() -> None:
    """Take the labeling page's picture. Then start a demo, take its picture, and stop it."""
    with tempfile.TemporaryDirectory(prefix="fleetfed-picture-") as place:
        asyncio.run(take_labeling(Path(place) / "examples"))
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
