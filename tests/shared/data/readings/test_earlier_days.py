"""Covers `Grid.earlier_days`, the rows that precede a forecaster's window."""

import numpy as np
import pytest

from fleetfed.shared.data.readings.recording import READING_DTYPE, Recording
from fleetfed.shared.data.readings.windows import Grid, day_lags
from fleetfed.shared.model.series import Channel, Series


@pytest.mark.parametrize(
    ("horizon", "hours", "expected"),
    [
        (2, range(-300, 300), [-24, -168, -96, -22, -166, -94]),
        (24, range(-300, 300), [-24, -168, -96, 0, -144, -72]),
        (30, range(-300, 300), [-48, -168, -120, -18, -138, -90]),
        (2, [*range(-80, -40), -1, 0], [-60, -60, -60, -58, -58, -58]),
        (2, [-1, 0], [0] * 6),
    ],
    ids=["complete", "a day ahead", "no later reading", "median for a gap", "new machine"],
)
def test_earlier_days_hold_the_same_hour_and_have_no_gap(horizon, hours, expected) -> None:
    channel = Channel(name="hour", range=(-999, 999), max_gap=3600)
    series = Series(period=3600, horizon=horizon, channels=(channel,), earlier_days=True)
    recording = Recording({"hour": np.array([(3600 * (1000 + hour), hour) for hour in hours], READING_DTYPE)})
    assert Grid(series, recording).windows(np.array([1000]), 8).ravel().tolist() == [*expected, -1, 0]


HOURLY = Series(
    period=3600, horizon=2, channels=(Channel(name="load", range=(0, 99), max_gap=3600),), earlier_days=True
)
NOW = 1000


def daily(*values: float) -> Recording:
    """Return one reading a day at the hour of the row `NOW`, from yesterday backward."""
    readings = [(3600 * (NOW - 24 * day), value) for day, value in enumerate(values, 1)]
    return Recording({"load": np.array(readings, READING_DTYPE)})


def test_day_lags_are_whole_rows_back_to_the_hours_of_the_last_row_and_the_target() -> None:
    days = np.arange(1, 8, dtype=np.int64)
    np.testing.assert_array_equal(day_lags(HOURLY), np.stack([24 * days, 24 * days - 2]), strict=True)


def test_each_window_gets_the_median_of_its_own_known_days() -> None:
    days = Grid(HOURLY, daily(8, 1, 64, 2, 32, 4, 16)).earlier_days(np.array([NOW, NOW - 24]))
    assert days[:, :3, 0].tolist() == [[8, 16, 8], [1, 10, 10]]


def test_days_before_the_retention_period_count_as_missing() -> None:
    grid = Grid(HOURLY, daily(1, 3, 50, 50, 50, 50, 50), keep_seconds=2 * 86_400)
    assert grid.earlier_days(np.array([NOW]))[0, :3, 0].tolist() == [1, 2, 2]
