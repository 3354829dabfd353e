"""Covers `docs/how-to/labels.md` and the tutorial's first camera: from a running application to a better model."""

import asyncio
import contextlib
import dataclasses
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.chromium import DESKTOP, PHONE, chromium, complaints, is_too_wide
from fleetfed_testing.documents import ROOT
from fleetfed_testing.local_fleet import prepared
from PIL import Image

from fleetfed.device import Examples
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.messages import Command
from tests.shared.data.examples import card, write_image

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

SEEDED = """
import pathlib, random, runpy, sys
from fleetfed.device.serving.sampler import sampler_of
sampler_of(str(pathlib.Path("inputs").absolute()))._random = random.Random(sys.argv.pop()).random
pathlib.Path.glob = lambda path, pattern, glob=pathlib.Path.glob: sorted(glob(path, pattern))
runpy.run_path("app.py")
"""
PIXELS = "[...document.querySelector('canvas').getContext('2d').getImageData(0, 0, 8, 8).data]"


def python(directory, *arguments):
    command = (sys.executable, *map(str, arguments))
    return subprocess.run(command, cwd=directory, check=True, stdout=subprocess.PIPE, text=True).stdout


def labels_by_pixels(directory):
    return {np.asarray(Image.open(path)).tobytes(): path.parent.name for path in directory.rglob("*.png")}


def with_tutorials_lines(program):
    for diff in re.findall(r"```diff\n(.*?)```", (ROOT / "docs/tutorials/deployed-model.md").read_text(), re.DOTALL):
        lines = [line[1:] for line in diff.splitlines(keepends=True)]
        assert lines[0] in program
        program = program.replace(lines[0], "".join(lines))
    return program


@contextlib.asynccontextmanager
async def labeling(browser, *arguments, viewport=DESKTOP):
    command = (sys.executable, "-m", "fleetfed.device", "label", "--port", "0", *map(str, arguments))
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    try:
        address = (await process.stdout.readline()).split()[-1].decode()
        assert b"ssh -N -L" in await process.stdout.readline()
        page = await browser.new_page(viewport=viewport)
        said = complaints(page)
        await page.goto(address)
        await settled(page)
        yield page
        assert not said
        assert not await is_too_wide(page)
        await page.close()
    finally:
        process.terminate()
        await process.communicate()
    assert process.returncode == 0


async def settled(page):
    await page.wait_for_selector("body[aria-busy=false]")


async def press(page, key):
    await page.keyboard.press(key)
    await settled(page)


async def test_five_cameras_are_labeled_in_the_browser_and_ten_rounds_improve_the_application(tmp_path):
    home = Path(shutil.copytree(ROOT / "examples/deployed", tmp_path / "home", ignore=shutil.ignore_patterns("fleet")))
    python(home, "make_data.py", 160)
    python(home, "-m", "fleetfed.cli", "model", "build", "digits_int8.tflite", "--out", "built")
    assert python(home, "app.py", "digits_int8.tflite", "test") == "197 of 397 correct\n"
    names = (home / "labels.txt").read_text().split()
    truth = labels_by_pixels(home / "cameras")

    async with prepared(tmp_path / "fleet", devices=5) as fleet, chromium() as browser:
        for number, device in enumerate(fleet.devices, 1):
            (camera := tmp_path / device).mkdir()
            shutil.copy(home / "labels.txt", camera)
            (camera / "app.py").write_text(with_tutorials_lines((home / "app.py").read_text()))
            python(camera, "-c", SEEDED, home / "digits_int8.tflite", home / f"cameras/camera-{number}", device)
        fleet.model = home / "built/digits_int8.tflite"
        fleet.card = ModelCard.decode(fleet.model.with_suffix(".card").read_bytes())
        data = {device: {"path": str(tmp_path / device / "inputs")} for device in fleet.devices}
        fleet.settings = dataclasses.replace(
            fleet.settings, model=fleet.model, data=data, rounds={"start_when": 5}, tables={"autostart": False}
        )
        fleet.settings.device.pop("trainer")
        await fleet.start()
        await fleet.held_by_all(1)

        for device in fleet.devices:
            async with labeling(browser, "--config", fleet.directory.role(device) / "device.toml") as page:
                for count in range(20):
                    assert await page.text_content("#needed") == f"{count} labeled, {20 - count} more needed"
                    name = truth[bytes((await page.evaluate(PIXELS))[::4])]
                    await (
                        page.get_by_role("button", name=name).click()
                        if count % 2
                        else press(page, str(names.index(name)))
                    )
                    await settled(page)
            assert len(Examples(tmp_path / device / "inputs")) == 20

        await fleet.begin(10)
        await fleet.until(lambda status: status.state == "finished")
        await fleet.used_by_all((await fleet.ask(Command.RELEASE_LIST))["releases"][0]["version"])
    release = fleet.directory.role(fleet.devices[0]) / "state/release/model.tflite"
    print(printed := python(home, "app.py", release, "test"))
    assert int(printed.split()[0]) >= 285


@pytest.mark.smoke
async def test_page_skips_undoes_searches_and_reviews_by_keyboard_on_a_phone(tmp_path):
    hostile = "<img src=x onerror=alert(1)>" + "w" * 60
    names = (hostile, *(f"part {number}" for number in range(1, 100)))
    (tmp_path / "model.card").write_bytes(dataclasses.replace(card(classes=100, class_names=names)).encode())
    for name in ("<b>a.png", "b.png", "c.png"):
        write_image(tmp_path / "data/.inbox" / name, np.zeros((8, 8), np.uint8))
    write_image(tmp_path / "rare.png", np.zeros((8, 8), np.uint8))

    def labeled():
        return sorted(str(path.relative_to(tmp_path / "data")) for path in tmp_path.glob("data/[!.]*/*.png"))

    async with chromium() as browser, labeling(browser, tmp_path / "data", "--model", tmp_path, viewport=PHONE) as page:
        assert await page.text_content("#input") == "<b>a.png"
        assert await page.text_content("#classes span") == hostile
        assert not await page.locator("img, b, [aria-pressed], #classes :focus").count()
        for key in ("ArrowRight", "3", "Backspace", "a", "/", *"t 99", "Enter"):
            await press(page, key)
        assert labeled() == ["part 10/b.png", "part 99/c.png"]
        await page.select_option("#mode", "10")
        await settled(page)
        assert await page.text_content("[aria-pressed] span") == "part 10"
        await press(page, "0")
        await page.set_input_files("#file", tmp_path / "rare.png")
        await page.get_by_text("added.png").wait_for()
        await page.get_by_role("button", name="part 7", exact=True).click()
        await settled(page)
        for key in ("Space", "Enter"):
            await press(page, key)
        assert labeled() == ["0/b.png", "part 7/added.png", "part 99/c.png"]
        assert await page.text_content("#needed") == "3 labeled, 17 more needed"
