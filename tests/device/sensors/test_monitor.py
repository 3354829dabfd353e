"""An alarm follows the score with an on-delay and an off-delay."""

from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.pumps import START, model, rows

from fleetfed.device.sensors.monitor import Monitor
from fleetfed.device.serving.loaded_model import LoadedModel
from fleetfed.device.training.anomaly import Anomaly

SCORES = {".": 0.5, "x": 2.0, "X": 10.0, "?": np.nan}
MACHINE = {"windows": 1000, "stuck_after": [0, 0], "anomaly": {"margin": 1.0}}


@pytest.mark.parametrize(
    ("scores", "alarms"),
    [
        ("xx.xx.xx", "........"),
        (".xxx..........", "...AAAAAAAAA.."),
        ("xxx........x.........", "..AAAAAAAAAAAAAAAAAA."),
        (".X.", ".AA"),
        ("xx?xx", "....."),
        ("X????????????.........", "AAAAAAAAAAAAAAAAAAAAA."),
    ],
    ids=["flicker", "delays", "one fault", "very high", "gap before", "gap during"],
)
@pytest.mark.parametrize("restarts", [False, True])
def test_alarm_begins_after_a_third_of_a_window_and_ends_after_a_whole_one(scores, alarms, restarts) -> None:
    series, monitor, found = model().card.series, Monitor(""), ""
    assert series is not None
    release = LoadedModel(Path(), {"version": 1, "anomaly": None, "machines": {"": MACHINE}}, None)
    for row, score in enumerate(SCORES[each] for each in scores):
        result = monitor.result(START + row, rows(9) + score, series, release, Anomaly(score, 1.0, 0))
        found += "A" if result.alarm else "."
        if restarts:
            monitor = Monitor("", monitor.encode())
    assert found == alarms
