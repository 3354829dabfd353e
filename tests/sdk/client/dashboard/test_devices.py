"""The dashboard's devices and sites, on a real coordinator with made-up gateways."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.chromium import DESKTOP, PHONE, chromium, complaints, is_too_wide
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.waiting import PATIENCE
from fleetfed_testing.world_client import WorldClient

from fleetfed.sdk.client.dashboard import devices
from fleetfed.sdk.client.dashboard.feed import Feed
from fleetfed.sdk.client.dashboard.server import Dashboard
from fleetfed.sdk.client.dashboard.trouble import find_trouble
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.messages import MemberState

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path, autostart=False)
    await world.join(ScriptedGateway(world.fleet, "north", ["a", "b", "c"]))
    yield world
    await world.close()


@pytest.mark.long
async def test_the_headline_and_the_sites_count_the_same_answers(world: World) -> None:
    feed, fleet = Feed(WorldClient(world)), world.coordinator.fleet
    await world.ask("round.start", rounds=1)
    for number, answered, shown in ((1, 1, 1), (1, 2, 2), (7, 3, 0)):
        fleet.update_device_count(
            "north", replace(fleet.device_counts["north"], round=number, answered=answered, expected=3)
        )
        before = feed.view
        await feed._follow_statuses()
        assert before.status is None or feed.view.status == before.status
        view = await feed.look()
        assert view.status is not None
        assert (view.status.accepted, view.sites[0].answered) == (shown, shown)


async def test_pages_are_sorted_by_name_after_the_problems(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    names = {f"d-{7 * number % 120}": f"pi-{number}" for number in range(120)}
    listed = [DeviceSummary(id=each, site="north", state=MemberState.READY) for each in names]
    listed[98:100] = [replace(each, state=MemberState.LOST) for each in listed[98:100]]
    world.coordinator.fleet.update_devices("north", DeviceList(devices=tuple(listed)))
    monkeypatch.setattr(devices, "ask_names", lambda _: names | {"d-unlisted": "PI-99"})
    client = WorldClient(world)
    directory = devices.DeviceDirectory()
    following = asyncio.create_task(directory.follow_names(client))
    async with asyncio.timeout(PATIENCE):
        while not (await directory.page(client, {}))["names"]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    following.cancel()

    pages = [await directory.page(client, {})]
    while pages[-1]["next"]:
        pages.append(await directory.page(client, {"after": pages[-1]["next"]}))
    shown = [page["names"][row["id"]] for page in pages for row in page["devices"]]
    assert shown == [f"pi-{number}" for number in (98, 99, *range(98), *range(100, 120))]
    view = directory.with_names(await Feed(client).look())
    assert "pi-98, pi-99 (d-93) are lost." in [each.what for each in find_trouble(view, now=0)]


@pytest.mark.slow
@pytest.mark.smoke
async def test_50000_devices_are_searched_filtered_and_paged(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    from playwright.async_api import expect

    listed = [
        DeviceSummary(id=f"d-{each:05}", site="north", state=MemberState.READY, release=1, software="new")
        for each in range(50_000)
    ]
    listed[:60] = [replace(each, state=MemberState.LOST, release=0, software=MARKUP) for each in listed[:60]]
    listed[-1] = replace(listed[-1], heard=unix_ms() - 5 * 3_600_000)
    world.coordinator.fleet.update_devices("north", DeviceList(devices=tuple(listed)))
    monkeypatch.setattr(devices, "ask_names", lambda _: {each.id: f"till-{each.id[2:]}" for each in listed})
    await world.ask("release.promote", version=1)
    client = WorldClient(world)
    async with chromium() as browser, Dashboard(client) as dashboard, Dashboard(client, read_only=True) as shared:
        page = await browser.new_page(viewport=DESKTOP)
        said = complaints(page)
        await page.goto(dashboard.address)
        rows, matched = page.locator("#device-list tbody tr"), page.locator("#matched")
        await expect(rows).to_have_count(50)
        await expect(page.locator("#rollouts")).to_contain_text("received by 49,940 of 50,000")
        await expect(page.locator("#software")).to_contain_text(f"{MARKUP} (60)")

        await page.get_by_label("Search devices").fill("till")
        await expect(matched).to_contain_text("50,000 names match, but only 1,000")
        await page.get_by_label("Search devices").fill("TILL-49999")
        await expect(rows.locator("th")).to_have_text(["till-49999 d-49999"])
        await expect(rows.locator(".heard")).to_have_text("5 h ago")
        await page.get_by_label("Filter by state").select_option("lost")
        await expect(matched).to_have_text("No device matches.")
        await page.get_by_role("button", name="List the others").click()
        await expect(matched).to_have_text("Showing 50 of 60 devices.")
        await page.get_by_role("button", name="Next").click()
        await expect(rows).to_have_count(10)
        await page.get_by_role("button", name="Previous").click()
        await expect(rows).to_have_count(50)

        square = await page.locator("#sites .device").first.bounding_box()
        sites = await page.locator("#sites").bounding_box()
        assert square is not None
        assert sites is not None
        assert square["x"] - sites["x"] >= 4, "the outline would be clipped"
        await expect(page.get_by_label("Legend")).to_contain_text("quarantined")
        await page.set_viewport_size(PHONE)
        assert (said, await is_too_wide(page), await page.locator("img").count()) == ([], False, 0)

        assert "till-0" not in await page.evaluate("request('/copy').then((answer) => answer.text())")
        await page.goto(shared.address)
        await expect(rows).to_have_count(50)
        assert "till-0" not in await page.content()
