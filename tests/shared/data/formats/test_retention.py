"""Boots with right and wrong clocks, on the real stores of readings and of examples."""

from __future__ import annotations

import json
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest

from fleetfed.device import Examples
from fleetfed.device.sensors.collector import Collector
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.data.readings.store import ReadingStore, read_recording
from fleetfed.shared.data.sensor_config import ChannelSource, SensorBroker, SensorConfig
from fleetfed.shared.mqtt.message import Message

START = 1.8e9
HOUR = 3600
DAY = 24 * HOUR
YEAR = 365 * DAY
KEEP_DAYS = 3
UNITS = {"flow": ""}
SENSORS = SensorConfig(
    broker=SensorBroker(host="none"), channels={"flow": ChannelSource(topic="flow", unit="")}, keep_days=KEEP_DAYS
)


class Board:
    """Stores a labeled reading and an example at each time that it sees. Times are seconds after `START`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.now = START
        self.times: list[float] = []

    def boot(self, *times: float) -> None:
        self.now = START + times[0]
        examples = Examples(self.directory, keep_days=KEEP_DAYS)
        with closing(ReadingStore(self.directory / "readings.db", UNITS, max_bytes=1 << 26)) as readings:
            collector = Collector(SENSORS, readings, "label", self.now)
            for each in times:
                self.now = START + each
                collector.save_if_due(self.now)
                number = len(self.times)
                self.times.append(each)
                examples.add([number], number)
                label = {"label": f"n{number}", "since": self.now, "before": self.now + 1}
                for topic, value in (("flow", number), ("label", label)):
                    collector.on_message(Message(topic, json.dumps(value).encode(), False, 0), self.now)
            collector.save(self.now)

    def examples(self) -> list[float]:
        with closing(sqlite3.connect(self.directory / example_store.DATABASE_FILE_NAME)) as db:
            return [self.times[number] for (number,) in db.execute("SELECT class FROM examples ORDER BY id")]

    def kept(self) -> list[float]:
        """Return the times of what is stored, on which readings, labels and examples must agree."""
        recording = read_recording(self.directory / "readings.db", "", UNITS)
        numbers = [int(value) for value in recording.readings["flow"]["value"]]
        assert {f"n{number}" for number in numbers} <= {each.label for each in recording.stretches}
        assert [self.times[number] for number in numbers] == self.examples()
        return self.examples()


@pytest.fixture
def board(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Board:
    made = Board(tmp_path)
    monkeypatch.setattr(time, "time", lambda: made.now)
    return made


@pytest.mark.long_cases
@pytest.mark.parametrize("error", [YEAR, 4 * DAY, -4 * DAY, -YEAR])
def test_boots_with_a_wrong_clock_erase_nothing_not_even_what_they_stored(board: Board, error: int) -> None:
    board.boot(0, 60)
    board.boot(error + 100)
    board.boot(error + 200, error + 3000, 3100)
    board.boot(error + DAY, DAY + 30)
    board.boot(2 * DAY, 2 * DAY + HOUR)
    assert board.kept() == board.times


@pytest.mark.parametrize("error", [YEAR, -YEAR])
def test_what_a_wrong_clock_has_dated_still_expires(board: Board, error: int) -> None:
    board.boot(0)
    board.boot(error, 60)
    board.boot(4 * DAY, 4 * DAY + HOUR)
    assert board.kept() == [4 * DAY, 4 * DAY + HOUR]


@pytest.mark.long_cases
@pytest.mark.parametrize("first_times", [(), (YEAR,), (-YEAR,)])
def test_board_that_is_on_for_a_minute_a_day_erases_one_boot_late(board: Board, first_times: tuple[int, ...]) -> None:
    board.boot(0)
    for day in range(1, 9):
        board.boot(*first_times, day * DAY, day * DAY + 60)
    days = {each // DAY for each in board.kept() if each not in first_times}
    assert days == {4, 5, 6, 7, 8}


def test_short_boots_after_a_long_pause_erase_after_an_hour(board: Board) -> None:
    board.boot(0)
    for minutes in (0, 20, 59, 60):
        assert 0 in board.kept()
        board.boot(YEAR + 60 * minutes)
    assert 0 not in board.kept()


def test_store_that_began_with_a_wrong_clock_is_protected_from_the_same_error(board: Board) -> None:
    board.boot(YEAR, 0, HOUR)
    board.boot(YEAR + 2 * HOUR, 2 * HOUR)
    assert board.kept() == board.times


def test_clock_that_stays_behind_erases_nothing_that_was_stored_before(board: Board) -> None:
    board.boot(0)
    for day in range(8):
        board.boot(day * DAY - YEAR)
    assert board.kept()[:2] == [0, 3 * DAY - YEAR]


def test_examples_from_a_clock_that_was_never_set_survive_its_setting(board: Board) -> None:
    board.boot(10 - START, DAY - START, 0, HOUR)
    assert board.examples() == board.times
