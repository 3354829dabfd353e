"""Covers the dashboard's page in Chromium, on a real fleet: buttons, the saved copy, and looks that can be measured."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pytest
import pytest_asyncio
from fleetfed_testing.chromium import DESKTOP, PHONE, chromium, complaints, is_too_wide
from fleetfed_testing.local_fleet import LocalFleet, running
from fleetfed_testing.replies import reply
from fleetfed_testing.waiting import PATIENCE

from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.page import saved_copy
from fleetfed.sdk.client.dashboard.server import Dashboard
from fleetfed.sdk.client.dashboard.view import View
from fleetfed.sdk.local import layout
from fleetfed.shared.control.replies import (
    MetricReport,
    RejectedCandidate,
    ReleaseList,
    ReleaseRow,
    RoundRow,
    VersionRow,
)
from fleetfed.shared.model.scoring.counts import Counts
from fleetfed.shared.model.scoring.measurement import measure
from fleetfed.shared.wire.analytics import CountQuery
from fleetfed.shared.wire.messages import Command

if TYPE_CHECKING:
    from playwright.async_api import Browser

MARKUP = "<img src=x onerror=alert(1)>"
# One fleet and one browser for all: to start them takes longer than the tests.
pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.asyncio(loop_scope="module")]


@dataclass(frozen=True)
class Shown:
    """A fleet of three devices, a browser, and the address of the fleet's page."""

    fleet: LocalFleet
    browser: Browser
    address: str


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shown(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Shown]:
    async with (
        chromium() as browser,
        running(tmp_path_factory.mktemp("shown") / "fleet", devices=3, cohort=2) as fleet,
        ControlClient(fleet.fleet.operator(layout.WATCHER_ID, fleet.port), timeout=PATIENCE) as client,
        Dashboard(client) as dashboard,
    ):
        yield Shown(fleet, browser, dashboard.address)


async def test_the_browser_is_opened_without_the_token_on_its_command_line(
    shown: Shown, monkeypatch: pytest.MonkeyPatch
) -> None:
    from playwright.async_api import expect

    opened: list[str] = []
    monkeypatch.setattr("webbrowser.open", opened.append)
    async with (
        ControlClient(shown.fleet.fleet.operator(layout.WATCHER_ID, shown.fleet.port), timeout=PATIENCE) as client,
        Dashboard(client) as dashboard,
    ):
        await dashboard.open_in_browser()
        (argument,) = opened
        directory = Path(argument.removeprefix("file://")).parent
        assert dashboard.token not in argument
        assert not directory.stat().st_mode & 0o077
        page = await shown.browser.new_page()
        await page.goto(argument, wait_until="commit")
        await expect(page.locator("#actions")).to_contain_text("fleetfed round")
        await page.close()
    assert not directory.exists()


async def test_dashboard_buttons_execute_their_commands(shown: Shown) -> None:
    from playwright.async_api import expect

    page = await shown.browser.new_page(viewport=DESKTOP)
    page.set_default_timeout(1000 * PATIENCE)
    said = complaints(page)
    await page.goto(shown.address)
    title, actions, trouble = page.locator("#title"), page.locator("#actions"), page.locator("#trouble")

    shown.fleet.hold("d-02")
    await page.get_by_label("Number of rounds").fill("2")
    await expect(actions).to_contain_text("fleetfed round start --rounds 2")
    await page.get_by_role("button", name="Start rounds").press("Enter")
    await expect(page.locator("#doing")).to_contain_text("2 of 3 devices answered")
    await expect(page.locator("#waits")).to_contain_text("Waiting for d-02, at most")
    await expect(page.locator("#sites")).to_contain_text("2 of 3 answered")
    # The button is gone; who works with the keyboard is at the one in its place.
    await expect(actions.get_by_role("button", name="Pause")).to_be_focused()

    await page.keyboard.press("Enter")
    await expect(actions.get_by_role("button", name="Resume")).to_be_visible()
    await expect(page.locator("#run")).to_have_text("1 of 2 in this run · pauses after this round")
    shown.fleet.release("d-02")
    await expect(title).to_have_text("Paused")
    await expect(page.locator("#run")).to_have_text("1 of 2 in this run")
    await page.get_by_role("button", name="Resume").click()
    await expect(title).to_have_text("All rounds are done")

    versions = page.locator("#versions tbody tr")
    await expect(versions).to_have_count(3)
    await expect(versions.first.locator(".tag").first).to_have_text("training")
    await expect(versions.nth(1).locator(".tag").first).to_have_text("released")
    releases = page.locator("#releases")
    # A change of this count would replace the button between the two clicks.
    await expect(releases).to_contain_text("Version 2: received by 3 of 3 devices")
    await releases.get_by_role("button", name="Roll back the release").click()
    await releases.get_by_role("button", name="Roll back to release 1?").click()
    await expect(releases).to_contain_text("Version 1 is released")
    await expect(releases).to_contain_text("Version 1: received by 3 of 3 devices")
    await versions.first.get_by_role("button", name="Release").click()
    await versions.first.get_by_role("button", name="Release version 3?").click()
    await expect(versions.first.locator(".tag").first).to_have_text("released")
    await expect(releases).to_contain_text("every 5 versions and at the end of a run")
    await releases.get_by_role("button", name="Hold releases").click()
    await expect(releases).to_contain_text("on hold")

    back = versions.nth(1).locator(".back button")
    await back.click()
    await expect(back).to_have_text("Train from version 2?")
    await back.click()
    await expect(versions.first).to_contain_text("rollback to version 2")

    shown.fleet.hold("d-02")
    await page.get_by_role("button", name="Start rounds").click()
    await page.get_by_role("button", name="Abort round").click()
    await page.get_by_role("button", name="Abort this round?").click()
    await expect(title).to_have_text("Paused")
    await expect(trouble).to_contain_text("Round 3 produced no version. Aborted by an operator")
    shown.fleet.release("d-02")

    await shown.fleet.ask(Command.FLEET_QUARANTINE, id="d-03", reason=MARKUP)
    await expect(trouble).to_contain_text(f"d-03 is quarantined. {MARKUP}")
    assert await page.locator("img").count() == 0
    await trouble.get_by_role("button", name="Unquarantine").click()
    await expect(trouble).not_to_contain_text("quarantined")
    assert not said


async def test_saved_dashboard_opens_offline_and_fits_the_viewport(shown: Shown, tmp_path: Path) -> None:
    from playwright.async_api import expect

    online = await shown.browser.new_context(viewport=DESKTOP)
    page = await online.new_page()
    said = complaints(page)
    await page.goto(shown.address)
    await expect(page.locator("#versions tbody tr").first).to_be_visible()
    async with page.expect_download() as download:
        await page.get_by_role("button", name="Save a copy").click()
    copy = tmp_path / "copy.html"
    await (await download.value).save_as(copy)

    offline = await shown.browser.new_context(offline=True, viewport=PHONE, color_scheme="dark")
    saved = await offline.new_page()
    said_of_copy = complaints(saved)
    await saved.goto(copy.as_uri())
    await expect(saved.locator("#title")).not_to_have_text("…")
    await expect(saved.locator("#connection")).to_contain_text("saved")
    assert await saved.locator("#actions button, #releases button, #versions button").count() == 0

    for width in (PHONE, DESKTOP):
        for each in (page, saved):
            await each.set_viewport_size(width)
            assert not await is_too_wide(each)
    # A browser opens six connections to one address: the seventh tab must not wait for one.
    for _ in range(7):
        tab = await online.new_page()
        await tab.goto(shown.address)
    await expect(tab.locator("#title")).not_to_have_text("…")
    assert not said

    await tab.goto("about:blank")
    await tab.goto(f"{shown.address}-cut-off")
    await expect(tab.locator("#trouble")).to_contain_text("Open the address that fleetfed dashboard printed.")
    assert not said_of_copy


async def test_validation_and_held_out_scores_are_plotted_separately(shown: Shown, tmp_path: Path) -> None:
    scores = [{"accuracy": 0.5, "holdout_accuracy": 0.1}, {"holdout_accuracy": 0.2}, {"accuracy": 0.7}]
    rounds = tuple(reply(RoundRow, round=number, outcome="committed", **each) for number, each in enumerate(scores, 1))
    copy = tmp_path / "copy.html"
    copy.write_text(saved_copy(View(fleet="demo", operator="alice", rounds=rounds), now=1))
    page = await shown.browser.new_page(viewport=DESKTOP)
    await page.goto(copy.as_uri())
    for line in ("score", "held-out"):
        points = await page.locator(f"#plot polyline.{line}").get_attribute("points")
        assert len((points or "").split()) == 2


async def test_the_confusion_matrix_and_the_monitored_metric_are_shown(shown: Shown, tmp_path: Path) -> None:
    counts = Counts(CountQuery(classes=2), np.array([100.0, 0, 88, 2, 6, 4]), devices=5)
    found = replace(measure(counts), version=7)
    metrics = MetricReport(class_names=("walk", MARKUP), holdout=found, sites={"a": found, "b": found}, sites_total=3)
    scores = {"monitor": "recall", "holdout_accuracy": 0.92, "holdout_recall": 0.4}
    rounds = (reply(RoundRow, round=1, outcome="committed", **scores),)
    copy = tmp_path / "copy.html"
    copy.write_text(saved_copy(View(fleet="demo", operator="alice", rounds=rounds, metrics=metrics), now=1))
    page = await shown.browser.new_page(viewport=PHONE)
    said = complaints(page)
    await page.goto(copy.as_uri())
    assert await page.locator(".matrix tbody :is(th, td)").all_inner_texts() == ["walk", "88", "2", MARKUP, "6", "4"]
    text = " ".join((await page.locator("#classes").inner_text()).split())
    assert "version 7, held-out examples of 5 devices" in text
    assert f"{MARKUP} 10 66.7 % 40.0 %" in text
    assert "Per site, on held-out examples (2 of 3)" in text
    assert await page.locator("#metric").inner_text() == "held-out recall"
    assert (said, await is_too_wide(page)) == ([], False)
    await page.close()


@pytest.mark.parametrize(
    ("original", "gain"),
    [
        (None, "▲ 6.0 points for the release, version 1; release 0 has 90.0 %"),
        (0.695, "▲ 26.5 points for the release, version 1; the original has 69.5 %"),
        (0.98, "▼ 2.0 points for the release, version 1; the original has 98.0 %"),
    ],
    ids=["no import", "better than the original", "worse than the original"],
)
async def test_a_bad_run_without_a_validation_set_is_visible(
    shown: Shown, tmp_path: Path, original: float | None, gain: str
) -> None:
    rounds = (
        reply(RoundRow, round=1, holdout_loss=0.2),
        reply(RoundRow, round=2, holdout_loss=2.5, changed_settings=["learning_rate = 50"]),
    )
    scores = {3: {}, 2: {"holdout_accuracy": 0.09}, 1: {"holdout_accuracy": 0.96}}
    versions = tuple(reply(VersionRow, version=number, metrics=each) for number, each in scores.items())
    comparison = {"metric": "accuracy", "candidate": 0.96, "release": 0.9, "release_version": 0, "held_out": True}
    comparison["original"] = original
    active = reply(ReleaseRow, version=1, state="active", score=None, comparison=comparison, held_back={})
    rejected = RejectedCandidate(version=2, comparison=None, reason="it guesses")
    releases = ReleaseList(releases=(active,), rejected=(rejected,), held=False)
    copy = tmp_path / "copy.html"
    copy.write_text(
        saved_copy(View(fleet="demo", operator="alice", rounds=rounds, versions=versions, releases=releases), now=1)
    )
    page = await shown.browser.new_page(viewport=DESKTOP)
    await page.goto(copy.as_uri())
    tile = await page.locator("#figures .card").first.locator("dd").all_inner_texts()
    assert tile == ["96.0 %", f"{gain} on the same examples. Measured separately, version 2 has accuracy 9.0 %"]
    decisions = await page.locator("#releases").inner_text()
    assert "Its accuracy was 0.96, and release 0 scored 0.9" in decisions
    assert "Version 2 was rejected, because it guesses." in decisions
    assert len((await page.locator("#plot polyline.loss").get_attribute("points") or "").split()) == 2
    assert await page.locator("#plot .new-run").count() == 1
    await page.locator("#plot > div").press("ArrowLeft")
    assert "held-out loss 2.5\nnew settings: learning_rate = 50" in await page.locator("#tip").inner_text()
    await page.close()


@pytest.mark.parametrize(("mode", "value"), [("secure", "Masked"), ("plain", "Not masked")])
async def test_privacy_tile_follows_the_mode_and_names_the_threat_model(
    shown: Shown, tmp_path: Path, mode: str, value: str
) -> None:
    copy = tmp_path / "copy.html"
    copy.write_text(saved_copy(View(fleet="demo", operator="alice", settings={"aggregation": {"mode": mode}}), now=1))
    page = await shown.browser.new_page(viewport=PHONE)
    await page.goto(copy.as_uri())
    tile = page.locator("#figures .card").last
    assert await tile.locator(".value").inner_text() == value
    await tile.get_by_text("Threat model").click()
    assert (Path(__file__).parents[4] / await tile.locator("code").inner_text()).is_file()
    assert not await is_too_wide(page)
    await page.close()


@pytest.mark.parametrize("width", [1280, 1024, 768])
async def test_version_buttons_are_not_cut_off_beside_long_rows(shown: Shown, tmp_path: Path, width: int) -> None:
    trained = {"kept": True, "contributors": 1200, "patch_bytes": 123_456, "metrics": {"holdout_accuracy": 0.9}}
    versions = (
        *(reply(VersionRow, version=number, round=number - 1, parent=number - 1, **trained) for number in (121, 120)),
        reply(VersionRow, version=1, kept=True, name="mobilenet_v2_1.0_224_quantized_for_line_3.tflite"),
    )
    active = reply(ReleaseRow, version=121, state="active", score=None, comparison=None, held_back={})
    view = View(fleet="demo", operator="alice", versions=versions, releases=ReleaseList(releases=(active,), held=False))
    copy = tmp_path / "copy.html"
    copy.write_text(saved_copy(view, now=1))
    page = await shown.browser.new_page(viewport={"width": width, "height": 800})
    await page.goto(copy.as_uri())
    # A saved copy has no buttons.
    await page.evaluate("Object.assign(shown, { saved: false, read_only: false }); drawVersions()")
    assert await page.get_by_role("button", name="Train from here").count() == 2
    assert await page.locator("#versions .scroll").evaluate("box => box.scrollWidth - box.clientWidth") == 0
    await page.close()
