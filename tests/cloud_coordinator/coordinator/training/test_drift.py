"""What counts as drift, and what is chance or the fault of one device."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.small_models import small_model, with_output

from fleetfed.cloud_coordinator.coordinator.settings.rounds import DriftConfig
from fleetfed.cloud_coordinator.coordinator.training.drift import DataProfile, DriftLog, measure_drift
from fleetfed.shared.aggregate.profile import ProfileSum
from fleetfed.shared.model.card import Input, Task

CARD = with_output(small_model(width=1)[1], classes=2, class_names=("walk", "fall"))
LIMITS = DriftConfig()
USUAL = [[0.9, 0.1, 1000.0, 2.0]] * 10
FALLS = [[0.6, 0.4, 1000.0, 2.0]] * 10


def profile(devices: Any, *, version: int = 0, population: int = 0) -> DataProfile:
    summed = ProfileSum(devices=len(devices), means=tuple(np.mean(devices, 0)), variances=tuple(np.var(devices, 0)))
    return DataProfile.of(summed, version=version, population=population)


def test_drift_report_names_the_changed_class_and_input() -> None:
    drift = measure_drift(profile(USUAL), profile([[0.6, 0.4, 1003.0, 2.0]] * 10), CARD, LIMITS)
    assert (drift.labels, drift.inputs) == (0.3, 1.5)
    assert drift.changes[0] in (
        "class walk went from 90% to 60% of the labels",
        "class fall went from 10% to 40% of the labels",
    )
    assert drift.changes[1] == "input x[0] went from 1000 ± 2 to 1003 ± 2"


@pytest.mark.parametrize("reading", [(3e7, 0.0), (0.0, 0.0), (1000.0, 3e7)])
def test_one_broken_sensor_is_not_reported_as_drift(reading: tuple[float, float]) -> None:
    assert not measure_drift(profile(USUAL), profile([*USUAL[1:], [0.9, 0.1, *reading]]), CARD, LIMITS).changes


def test_difference_within_sampling_error_is_not_drift() -> None:
    before, after = ([[1, 0, 0, 1]] * walkers + [[0, 1, 0, 1]] * (10 - walkers) for walkers in (5, 7))
    assert measure_drift(profile(before), profile(after), CARD, LIMITS).changes
    assert not measure_drift(profile(before, population=100), profile(after, population=100), CARD, LIMITS).changes


def test_drift_is_measured_for_regression_and_integer_input_models() -> None:
    numbers = with_output(CARD, task=Task.REGRESSION, classes=0)
    assert measure_drift(profile([[0, 1]]), profile([[0, 4]]), numbers, LIMITS).inputs == 0.75
    words = replace(CARD, inputs=(Input(shape=(9,), dtype="int32"),))
    assert measure_drift(profile([[0, 1]]), profile([[1, 0]]), words, LIMITS).labels == 1


def test_drift_alarm_needs_three_rounds_in_a_row_and_resets_on_release() -> None:
    log, alarms = DriftLog(), []
    evaluations = [(data, 0, 2) for data in (FALLS, FALLS, USUAL, FALLS, FALLS, FALLS)]
    for data, version, active in [(USUAL, 2, 2), (USUAL, 3, 2), *evaluations, (FALLS, 4, 4), *evaluations[3:]]:
        log = log.observe(profile(data, version=version), CARD, LIMITS, active=active, kept_versions=[2])
        alarms.append(log.alarm)
    # Release 4 was trained on the new data; after it, release 2 is active again.
    assert alarms == [False] * 7 + [True, False, False, False, True]
