"""A local fleet prints one line per round, and its progress only on a terminal."""

from __future__ import annotations

import io

from fleetfed.sdk.local.display import Screen
from fleetfed.sdk.local.report import RoundSummary
from fleetfed.shared.wire.metric import Metric


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def facts(number: int, score: float | None = 0.5) -> RoundSummary:
    return RoundSummary(
        round=number,
        version=number,
        outcome="aborted" if score is None else "committed",
        metric=Metric.ACCURACY,
        score=score,
        participants=2,
        update_bytes=0,
        patch_bytes=0,
        opened=0,
        closed=1500,
        wire_up=1000 * number,
        wire_down=2000 * number,
    )


def test_a_log_gets_one_line_per_round_with_the_traffic_of_that_round() -> None:
    screen = Screen(file := io.StringIO())
    screen.say("hello")
    for each in (facts(1), facts(2, score=None)):
        screen.progress("never seen")
        screen.round(each)
    screen.close()
    assert [line.split() for line in file.getvalue().splitlines()] == [
        ["hello"],
        ["round", "accuracy", "participants", "up", "down", "seconds"],
        ["1", "0.5000", "2", "1.0", "kB", "2.0", "kB", "1.50"],
        ["2", "aborted", "2", "1.0", "kB", "2.0", "kB", "1.50"],
    ]


def test_on_a_terminal_the_next_line_replaces_the_progress() -> None:
    screen = Screen(file := Terminal())

    def visible() -> list[str]:
        return [line.rpartition("\r\x1b[K")[2] for line in file.getvalue().split("\n")]

    screen.progress("round 1 of 2: 1 of 2 devices")
    assert visible() == ["round 1 of 2: 1 of 2 devices"]
    screen.say("hello")
    screen.progress("round 2 of 2: collecting")
    screen.close()
    assert visible() == ["hello", ""]
