"""What happens now, in words."""

from __future__ import annotations

from typing import Any

from fleetfed_testing.replies import reply

from fleetfed.sdk.client.dashboard.headline import ROUND_STAGES, Headline, headline
from fleetfed.sdk.client.dashboard.view import View
from fleetfed.shared.control.replies import RoundRow
from fleetfed.shared.wire.messages import MissingAnswer, Status

NOW = 1_800_000_000_000


def said(state: str, **parts: Any) -> Headline:
    status = Status(state=state, round=7, version=7, **parts)
    return headline(
        View(fleet="demo", operator="alice", status=status, rounds=(reply(RoundRow, closed=NOW - 90_000),)), now=NOW
    )


def test_open_round_headline_shows_awaited_devices_and_time_left() -> None:
    missing = (MissingAnswer(member="d-07", site="north", until=NOW + 60_000),)
    found = said("collecting", accepted=7, expected=8, deadline=NOW + 200_000, made=1, rounds=8, missing=missing)
    assert (found.title, found.run) == ("Round 7", "2 of 8 in this run")
    assert found.doing == "7 of 8 devices answered"
    assert said("collecting", deadline=NOW + 200_000).doing == "Devices are training · deadline in 3 min 20 s"
    assert found.waits == "Waiting for d-07 (north), at most 1 min 0 s more"
    assert (ROUND_STAGES[found.stage], found.part) == ("Devices train", 7 / 8)


def test_headline_of_a_detector_does_not_miss_rounds() -> None:
    found = said("idle", nothing_to_train=True)
    assert (found.title, found.waits) == ("Devices raise alarms locally", "")


def test_headline_announces_a_pending_pause() -> None:
    assert said("collecting", made=1, rounds=8, pausing=True).run == "2 of 8 in this run · pauses after this round"
    assert said("collecting", pausing=True).run == "pauses after this round"


def test_headline_between_rounds_shows_run_progress() -> None:
    found = said("paused", made=2, rounds=8, waiting_for="an operator: `fleetfed round resume` goes on")
    assert (found.title, found.run, found.part, found.stage) == ("Paused", "2 of 8 in this run", 0.25, -1)
    assert found.doing == "Version 7 · last round 90 s ago"
    assert found.waits == "Waiting for an operator: `fleetfed round resume` goes on"


def test_headline_counts_down_to_the_next_round() -> None:
    assert said("waiting", next_round=NOW + 8_000).waits == "The next round begins in 8 s"


def test_headline_has_a_title_for_missing_status_and_unknown_state() -> None:
    assert headline(View(fleet="demo", operator="alice"), now=NOW).title == "No status yet"
    assert said("dreaming").title == "dreaming"
