"""The score sees a wrong level, although the model copies it."""

import re

import numpy as np
import pytest
from fleetfed_testing.pumps import WINDOW, model, rows, windows_of

from fleetfed.device.training.anomaly import detect, statistics_in
from fleetfed.device.training.calibrate import calibrate_detector
from fleetfed.device.training.trainer import InterruptedCheckError
from fleetfed.device.training.window_score import describe_levels, fit_precision, marginalize
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.data.readings.windows import DAY_SECONDS


class CopiesLevels:
    def __init__(self) -> None:
        self.card = model().card

    def infer(self, x, *, chunk=0):
        return np.broadcast_to(x.mean(axis=1, keepdims=True), x.shape)


def calibrated(values, interrupted=bool):
    data = load(DataConfig(), model().card, arrays=windows_of(values))
    return calibrate_detector(CopiesLevels(), data, 1.4, interrupted)


def score(entry, window) -> float:
    x = statistics_in(entry).standardize(np.broadcast_to(window, (1, WINDOW, 2)))
    found = detect(x, CopiesLevels().infer(x), (), entry, entry["threshold"])
    return float(found.error[0] / found.threshold)


def test_constant_level_scores_1_at_the_limits_that_are_shown() -> None:
    entry = calibrated(rows(1000))
    limits = re.findall(r"\d[\d.]+", describe_levels(entry)[0])
    assert [score(entry, [float(each), 10]) for each in limits] == pytest.approx([1, 1], abs=0.05)
    assert score(entry, [100, 10]) < 0.1
    assert score(entry, [90, 10]) > 5


def test_channels_that_stop_moving_together_score_high_although_each_is_usual() -> None:
    entry = calibrated(rows(1000) * (1 + 0.2 * np.sin(np.arange(1000) / 10))[:, None])
    assert score(entry, [110, 11]) < 1 < score(entry, [110, 9])


def test_marginalized_precision_is_the_inverse_of_the_other_channels_covariance() -> None:
    covariance = np.cov(np.random.default_rng(0).normal(size=(4, 9)))
    precision = marginalize(np.linalg.inv(covariance), np.array([False, False, True, True]))
    assert precision == pytest.approx(np.pad(np.linalg.inv(covariance[:2, :2]), (0, 2)))


def test_faulty_channel_is_named_although_it_spoils_the_reconstruction_of_another() -> None:
    entry = calibrated(rows(1000))
    x = np.broadcast_to([20.0, 0.5], (1, WINDOW, 2))
    assert detect(x, x + np.array([0, 60]), (), entry, entry["threshold"]).channel == [0]


def test_trend_of_the_first_day_can_continue_until_the_history_has_doubled() -> None:
    entry = calibrated(rows(1000) + np.linspace([0, 0], [10, 0], 1000))
    assert score(entry, [120, 10]) < 1


@pytest.mark.parametrize("flow", [70, 140])
def test_step_scores_high_in_a_channel_that_drifts_on_the_first_day(flow) -> None:
    entry = calibrated(rows(1000) + np.linspace([0, 0], [10, 0], 1000))
    assert score(entry, [flow, 10]) > 1


def test_changed_rhythm_scores_high_in_a_channel_that_drifts_on_the_first_day() -> None:
    entry = calibrated(rows(1000) + np.linspace([0, 0], [10, 0], 1000))
    assert score(entry, np.tile([[90, 10], [120, 10]], (WINDOW // 2, 1))) > 1


@pytest.mark.long
def test_trend_in_more_than_a_day_of_history_does_not_widen_the_limits() -> None:
    count = int(DAY_SECONDS) + 1000
    entry = calibrated(rows(count) + np.linspace([0, 0], [10, 0], count))
    assert score(entry, [120, 10]) > 1


def test_dead_channel_is_described_as_raising_no_alarm() -> None:
    x = np.random.default_rng(0).normal(size=(100, WINDOW, 2))
    precision = fit_precision(x, np.array([True, False]), expects_drift=True)
    lines = describe_levels({"precision": precision, "mean": [0, 0], "std": [1, 1], "threshold": 1.4})
    assert ["dead" in line for line in lines] == [True, False]


@pytest.mark.parametrize(("peaks", "alarms"), [(2, True), (8, False)])
def test_far_peak_is_normal_only_if_it_recurs(peaks, alarms) -> None:
    values = rows(1000)
    values[100 : 100 * peaks + 1 : 100, 0] += 40
    assert (score(calibrated(values), values[101 - WINDOW : 101]) > 1) == alarms


def test_calibration_can_be_interrupted() -> None:
    with pytest.raises(InterruptedCheckError):
        calibrated(rows(100), lambda: True)
