"""One dashboard for all tasks of a real coordinator."""

from __future__ import annotations

import asyncio
from pathlib import Path
from urllib.parse import urljoin

import pytest
from fleetfed_testing.chromium import chromium, complaints
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard import task_feeds
from fleetfed.sdk.client.dashboard.server import Dashboard
from fleetfed.sdk.local import layout
from fleetfed.shared.wire.messages import Command


@pytest.mark.slow
async def test_a_link_shows_another_task_and_buttons_act_on_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with chromium() as browser, prepared(tmp_path, devices=1) as fleet:
        camera = fleet.add_task("camera")
        await fleet.start(without=("g-north", "d-01"))
        for each in (fleet, camera):
            await each.ask(Command.ROUND_START)
        monkeypatch.setattr(task_feeds, "_UNWATCHED", 5.0)
        async with (
            ControlClient(fleet.fleet.operator(layout.WATCHER, fleet.port)) as client,
            Dashboard(client) as served,
        ):
            page = await browser.new_page()
            page.set_default_timeout(PATIENCE * 1000)
            problems = complaints(page)
            # This request starts the task's connection, and must wait for it.
            devices = urljoin(served.address, "/devices?task=camera")
            assert (await page.request.get(devices, headers={"X-Token": served.token})).status == 200

            await page.goto(served.address)
            await page.get_by_role("link", name="Show camera").click()
            await page.get_by_role("link", name="Show default").wait_for()
            await page.get_by_role("button", name="Pause").click()
            await eventually(lambda: camera.statuses[-1].state == "paused")
            assert (await fleet.ask(Command.ROUND_STATUS))["state"] == "waiting"
            assert not problems

            await page.goto(served.address.replace("#", "?task=sonar#"))
            await page.get_by_text("has no task sonar").first.wait_for()
            await eventually(lambda: "dashboard-camera" not in {each.get_name() for each in asyncio.all_tasks()})
