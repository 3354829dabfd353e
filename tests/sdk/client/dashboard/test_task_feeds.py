"""One dashboard for all tasks of a real coordinator."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urljoin

import aiohttp
import pytest
from fleetfed_testing.brokers import free_port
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
        monkeypatch.setattr(task_feeds, "_IDLE_TIMEOUT_SECONDS", 5.0)
        async with (
            ControlClient(fleet.fleet.operator(layout.WATCHER_ID, fleet.port), timeout=PATIENCE) as client,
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


@pytest.mark.slow
async def test_a_failed_connection_to_another_task_is_reported_with_its_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with prepared(tmp_path, devices=1) as fleet:
        fleet.add_task("camera")
        await fleet.start(without=("g-north", "d-01"))
        closed_port = free_port()
        unreachable = replace(fleet.fleet.operator(layout.WATCHER_ID, closed_port), task="camera")
        async with (
            ControlClient(fleet.fleet.operator(layout.WATCHER_ID, fleet.port), timeout=PATIENCE) as client,
            Dashboard(client) as served,
            aiohttp.ClientSession(headers={"X-Token": served.token}) as browser,
        ):
            await eventually(lambda: client.coordinator is not None and "camera" in client.coordinator.tasks)
            monkeypatch.setattr(client, "for_task", lambda _: ControlClient(unreachable, timeout=0.1))
            response = await browser.get(urljoin(served.address, "/devices?task=camera"))
            assert response.status == HTTPStatus.CONFLICT
            assert str(closed_port) in (await response.json())["error"]
