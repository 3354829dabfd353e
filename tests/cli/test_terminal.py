"""The picture of a fleet on a terminal."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.local_fleet import running
from fleetfed_testing.replies import reply
from fleetfed_testing.waiting import PATIENCE
from fleetfed_testing.world_client import WorldClient
from rich.console import Console

from fleetfed.cli.round import follow_rounds
from fleetfed.cli.terminal import draw, show
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.view import Site, View
from fleetfed.sdk.local import layout
from fleetfed.shared.control.errors import NoAnswerError
from fleetfed.shared.control.replies import DeviceRow, RoundRow
from fleetfed.shared.wire.messages import MissingAnswer, Status

NOW = 1_800_000_000_000


def site(number: int, devices: int, **changes: Any) -> Site:
    row = {"id": f"g-{number}", "site": f"plant-{number}", "state": "ready", "devices": devices, "ready": devices}
    return reply(Site, **row | changes)


def made(numbers: Sequence[int], devices: int) -> tuple[RoundRow, ...]:
    done = {"outcome": "committed", "expected": devices, "committed": devices, "contributors": devices, "closed": NOW}
    return tuple(
        reply(RoundRow, **done, round=each, version=each + 1, holdout_accuracy=1 - 1 / each) for each in numbers
    )


SMALL = View(
    fleet="demo",
    operator="alice",
    status=Status(
        state="collecting",
        round=9,
        version=9,
        accepted=7,
        expected=8,
        deadline=NOW + 60_000,
        made=2,
        rounds=8,
        missing=(MissingAnswer(member="d-07", site="plant-1", until=NOW + 60_000),),
    ),
    rounds=made(range(1, 9), 8),
    sites=(site(1, 8, ready=5, sleeping=2, lost=1),),
    devices=(reply(DeviceRow, id="d-07", site="plant-1", gateway="g-1", state="lost", since=NOW, heard=NOW - 90_000),),
    devices_total=8,
)
LARGE = View(
    fleet="plants",
    operator="alice",
    status=Status(state="waiting", round=300, version=301, waiting_for="a gateway"),
    rounds=made(range(101, 301), 60_000),
    sites=tuple(site(number, 500, state="lost" if number % 10 == 7 else "ready") for number in range(1, 121)),
    devices_total=60_000,
)


def picture(view: View, width: int = 80, height: int = 24) -> list[str]:
    console = Console(width=width, height=height, file=io.StringIO(), record=True, highlight=False)
    console.print(draw(view, console, now=NOW))
    return console.export_text().splitlines()


@pytest.mark.parametrize("view", [View(fleet="demo", operator="alice"), SMALL, LARGE], ids=["new", "small", "large"])
@pytest.mark.parametrize(("width", "height"), [(40, 10), (60, 16), (80, 24), (200, 60)])
def test_a_picture_fits_the_window(view: View, width: int, height: int) -> None:
    lines = picture(view, width, height)
    assert len(lines) < height
    assert max(map(len, lines)) <= width


def test_a_small_fleet_says_what_holds_its_round_up_and_what_helps() -> None:
    shown = picture(SMALL)
    assert shown[0] == "demo · Round 9 · Devices train · 3 of 8 in this run"
    assert "Waiting for d-07 (plant-1), at most 1 min 0 s more" in shown
    assert "d-07 in plant-1 is lost." in "".join(shown)
    assert "  fleetfed fleet devices --site plant-1 --state lost" in shown
    assert shown[-1] == "plant-1  ■■■■■□□×  5 of 8 ready, 2 asleep, 1 lost"


def test_a_large_fleet_shows_counts_and_its_worst_sites() -> None:
    shown = picture(LARGE)
    assert "54,000 of 60,000 devices are ready, at 120 sites" in shown
    assert any(line.startswith("plant-7 ") and line.endswith("its gateway is offline") for line in shown)
    assert shown[-1].endswith("more sites: `fleetfed fleet list`")
    assert any(line.startswith("  300  committed") for line in shown)


def test_names_cannot_move_the_cursor() -> None:
    shown = picture(View(fleet="\x1b[2J", operator="alice", sites=(site(1, 2, site="\x1b]0;x\x07"),), devices_total=2))
    assert "\x1b" not in "".join(shown)


@pytest.mark.slow
@pytest.mark.smoke
async def test_the_last_picture_stays_when_watching_ends(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with running(tmp_path, devices=2, cohort=2) as fleet:
        await fleet.begin()
        async with ControlClient(fleet.fleet.operator(layout.WATCHER, fleet.port), timeout=PATIENCE) as client:
            await show(client, until=follow_rounds(client, lambda _: None, until_idle=True))
    shown = capsys.readouterr().out
    last = shown[shown.rindex("demo · ") :]
    assert last.startswith("demo · All rounds are done")
    assert "2 of 2 devices are ready, at 1 site" in last
    assert "Ctrl-C" not in shown.splitlines()[-1]


async def test_the_last_frame_shows_the_finished_run(world: World, capsys: pytest.CaptureFixture[str]) -> None:
    await show(WorldClient(world), until=asyncio.sleep(0))
    shown = capsys.readouterr().out
    last = shown[shown.rindex("demo · ") :]
    assert last.startswith("demo · All rounds are done")
    assert "3 of 3 devices are ready, at 1 site" in last


async def test_the_error_that_ends_watching_is_raised_after_the_last_frame(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    async def fail() -> None:
        raise NoAnswerError("the broker is gone")

    with pytest.raises(NoAnswerError, match="the broker is gone"):
        await show(WorldClient(world), until=fail())
    assert "All rounds are done" in capsys.readouterr().out
