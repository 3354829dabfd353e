"""Which windows of a recording train."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.pumps import START, first_day, model, rows, windows_of

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings.examples import MachineExamples, choose_windows, explain_no_examples
from fleetfed.shared.data.readings.payloads import Skipped
from fleetfed.shared.data.readings.recording import ALARM_LABEL, READING_DTYPE, Recording, Stretch
from fleetfed.shared.data.sensor_config import ChannelSource, SensorBroker, SensorConfig

VALUES = rows(100)


def examples(kind: str, *labels: Any, values: Any = VALUES, times: Any = None, most: int = 1000) -> MachineExamples:
    times = START + (np.arange(len(values)) if times is None else times)
    columns = zip(("flow", "current"), values.T, strict=True)
    readings = {name: np.array(list(zip(times, column, strict=True)), READING_DTYPE) for name, column in columns}
    stretches = [Stretch(START + since, START + before, label) for since, before, label in labels]
    return choose_windows(Recording(readings, stretches), model(kind).card, most, Skipped())


def test_a_forecasters_target_is_the_row_after_the_horizon() -> None:
    found = examples("forecaster")
    np.testing.assert_array_equal(found.x, first_day(windows_of(VALUES[:-2])))
    np.testing.assert_array_equal(found.y, VALUES[9:])


def test_a_reading_holds_for_the_longest_gap_and_no_window_spans_a_longer_one() -> None:
    found = examples("detector", times=np.r_[np.arange(50), 10**9 + np.arange(50)])
    held = VALUES[[*range(50), 49, 49, 49]]
    np.testing.assert_array_equal(found.x, np.r_[windows_of(held), windows_of(VALUES[50:])])


@pytest.mark.parametrize("label", [ALARM_LABEL, "leak", "1"])
def test_an_alarm_or_a_fault_stays_out_until_it_is_declared_normal(label: str) -> None:
    without = np.r_[windows_of(VALUES[:40]), windows_of(VALUES[60:])]
    np.testing.assert_array_equal(examples("detector", (40, 60, label)).x, without)
    np.testing.assert_array_equal(examples("detector", (40, 60, label), (30, 70, "normal")).x, windows_of(VALUES))


def test_a_classifier_gets_windows_within_one_label_and_all_those_of_a_rare_class() -> None:
    found = examples("classifier", (0, 80, "normal"), (80, 90, "worn"), most=20)
    assert found.y.tolist() == [0] * 17 + [1] * 3
    np.testing.assert_array_equal(found.x[-3:], windows_of(VALUES[80:90]))


def listening(topic: str) -> DataConfig:
    channels = {"flow": ChannelSource(topic=topic)}
    return DataConfig(sensors=SensorConfig(broker=SensorBroker(host="plant"), channels=channels, results="out"))


@pytest.mark.parametrize(
    ("config", "remedy"),
    [
        (listening("flow"), '{"label": "normal", "since": TIME} on out/label.'),
        (listening("+/flow"), "on out/MACHINE/label."),
        (DataConfig(path=Path("pump.csv")), "`normal` into the log's label column"),
    ],
)
def test_a_classifier_without_labels_explains_where_to_put_one(config: DataConfig, remedy: str) -> None:
    assert remedy in explain_no_examples({"pump": examples("classifier")}, config, model("classifier").card)


def test_a_stuck_sensor_stays_out_unless_its_pause_is_usual_or_declared_normal() -> None:
    values = VALUES.copy()
    values[80:, 0] = 100
    np.testing.assert_array_equal(examples("detector", values=values).x, windows_of(values[:80]))
    assert examples("detector", (80, 100, "normal"), values=values).available == 93
    assert examples("detector", values=np.tile(values, (4, 1))).stuck_after == [80, 8]


def test_a_classifiers_statistics_omit_faults_their_aftermath_and_alarms_and_only_labels_train() -> None:
    values = rows(900)
    values[300:400] *= 2
    values[600:] *= 2
    found = examples("classifier", (300, 400, ALARM_LABEL), (600, 700, "worn"), values=values)
    assert found.y.tolist() == [1] * 93
    assert found.statistics is not None
    assert found.statistics.mean == pytest.approx([100, 10], rel=0.01)


def test_an_old_fault_is_standardized_by_the_readings_of_its_own_time() -> None:
    later = 100 * 86_400
    values, times = np.r_[rows(300, 50), rows(20, 5), rows(300)], np.r_[np.arange(320), later + np.arange(300)]
    found = examples("classifier", (300, 320, "worn"), (later, later + 300, "ok"), values=values, times=times)
    assert [(size, round(own.mean[0])) for size, own in found.seasons] == [(13, 50), (293, 100)]


def test_a_drifting_channel_is_scaled_by_its_range() -> None:
    found = examples("classifier", values=rows(300) + np.linspace([0, 0], [10, 0], 300))
    assert found.statistics is not None
    assert found.statistics.std == pytest.approx([300 / 30, 0.1], rel=0.1)


def test_a_machine_with_nothing_but_a_fault_has_no_statistics_and_does_not_train() -> None:
    found = examples("classifier", (0, 100, "worn"))
    assert (found.statistics, len(found.x)) == (None, 0)


def test_a_fault_that_began_before_its_label_stays_out_of_its_own_statistics() -> None:
    later = 5 * 86_400
    values, times = np.r_[rows(300), rows(900, 50)], np.r_[np.arange(300), later + np.arange(900)]
    ((_, own),) = examples("classifier", (later + 800, later + 900, "worn"), values=values, times=times).seasons
    assert own.mean[0] == pytest.approx(100, rel=0.01)


def test_long_alarms_of_old_faults_displace_no_recent_alarm() -> None:
    later = 100 * 86_400
    values, times = np.r_[rows(900), rows(100, 50)], np.r_[np.arange(600), later + np.arange(400)]
    alarms = [(each, each + 200, ALARM_LABEL) for each in (0, 200, 400)] + [(later + 300, later + 400, ALARM_LABEL)]
    own = examples("classifier", *alarms, values=values, times=times).statistics
    assert own is not None
    assert own.mean[0] == pytest.approx(100, rel=0.01)
