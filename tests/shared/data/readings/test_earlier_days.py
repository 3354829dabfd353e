"""Covers `Grid.earlier_days`, the rows that precede a forecaster's window."""

import numpy as np
import pytest

from fleetfed.shared.data.readings.recording import READING_DTYPE, Recording
from fleetfed.shared.data.readings.windows import Grid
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
