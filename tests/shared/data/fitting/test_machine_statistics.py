"""A detector's examples are standardized by robust statistics of their own."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.pumps import model, rows, windows_of

from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.machine_statistics import (
    MachineStatistics,
    find_plausible,
    find_without_rare_peaks,
    measure,
    measure_for_classes,
    measure_trend_variances,
)
from fleetfed.shared.model.series import Channel, Series

USUAL = MachineStatistics(mean=np.array([100], np.float32), std=np.array([2], np.float32))


@pytest.mark.parametrize("count", [50, 1000])
@pytest.mark.parametrize("code", [6553.5, -127, 3e38])
def test_one_outlier_distorts_nothing_and_its_windows_are_skipped(count: int, code: float) -> None:
    values = rows(count)
    (clean,) = dataset.load(DataConfig(), model().card, arrays=windows_of(values)).statistics
    values[20, 0] = code
    found = dataset.load(DataConfig(), model().card, arrays=windows_of(values))
    np.testing.assert_allclose(found.statistics[0], clean, rtol=0.05)
    assert found.notes == (f"skipped 8 of {count - 7} examples with a value far from all others",)


def test_a_constant_channel_gets_a_hundredth_of_its_range_as_its_deviation() -> None:
    found = dataset.load(DataConfig(), model().card, arrays=windows_of(rows(50) * [1, 0]))
    assert found.statistics[0].std[1] == pytest.approx(0.4)


def test_a_constant_channel_without_a_range_gets_a_hundredth_of_its_size_or_else_one() -> None:
    found = measure(np.tile([-300.0, 0.0], (10, 1)), None)
    np.testing.assert_array_equal(found.mean, np.array([-300, 0], np.float32), strict=True)
    np.testing.assert_array_equal(found.std, np.array([3, 1], np.float32), strict=True)


def test_standardized_values_are_deviations_from_the_mean_in_float32() -> None:
    found = USUAL.standardize(np.array([[94.0], [101.0]]))
    np.testing.assert_array_equal(found, np.array([[-3], [0.5]], np.float32), strict=True)


@pytest.mark.parametrize(
    ("rare", "counted_as"),
    [
        pytest.param([40, 60], [49, 51], id="the extremes are clipped"),
        pytest.param([999, 999], [], id="one error code is left out"),
        pytest.param([900, 999], [900, 900], id="different peaks count"),
        pytest.param([91, 91], [91, 91], id="a repeated peak within twenty spreads counts"),
    ],
)
def test_rare_values_count_unless_they_are_extremes_or_an_error_code(rare: list[int], counted_as: list[int]) -> None:
    usual = [49, 51] * 40
    found = measure(np.array(usual + rare, np.float32)[:, None], None)
    assert found.mean[0] == pytest.approx(np.mean(usual + counted_as))
    assert found.std[0] == pytest.approx(np.std(usual + counted_as))


def test_the_rare_state_of_a_switch_is_not_an_error_code() -> None:
    assert measure(np.array([[0.0]] * 97 + [[1.0]] * 3), None).mean[0] == pytest.approx(0.03)


def test_a_long_history_is_sampled_over_its_whole_length() -> None:
    assert measure(np.linspace(0, 2, 600_000)[:, None], None).mean[0] == pytest.approx(1, abs=1e-3)


@pytest.mark.parametrize(
    ("values", "plausible"),
    [
        pytest.param([100, 60, 140, 141], [True, True, True, False], id="rare: up to 20 deviations"),
        pytest.param([100, 141, 900, 901], [True, True, True, False], id="usual: up to 400 deviations"),
    ],
)
def test_peaks_may_be_higher_if_over_a_quarter_of_the_examples_has_one(
    values: list[int], plausible: list[bool]
) -> None:
    assert find_plausible(np.array(values, np.float32)[:, None], USUAL).tolist() == plausible


def test_description_lists_the_mean_and_the_deviation_of_each_channel() -> None:
    assert USUAL.describe() == {"mean": [100], "std": [2]}


def test_a_linear_trend_explains_all_variance_of_a_ramp_and_none_of_a_cycle() -> None:
    ramp = np.linspace(-5, 5, 1000)
    cycle = np.tile([1, -1, -1, 1], 250)
    assert measure_trend_variances(np.c_[ramp, cycle]) == pytest.approx([ramp.var(), 0], rel=0.01)


@pytest.mark.parametrize(
    ("levels", "std"),
    [
        pytest.param([40, 40, 60, 60], 100, id="drifting: a thirtieth of the range"),
        pytest.param([40, 40, 440, 440], 200, id="drifting far: its own deviation"),
        pytest.param([40, 60, 40, 60], 10, id="cyclic: its own deviation"),
        pytest.param([50, 50, 50, 50], 30, id="constant: a hundredth of the range"),
    ],
)
def test_a_classifier_scales_a_channel_by_its_range_if_it_drifts(levels: list[int], std: int) -> None:
    series = Series(period=1, channels=(Channel(name="flow", range=(0, 3000), max_gap=1),))
    windows = np.repeat(levels, 50).astype(np.float32).reshape(-1, 2, 1)
    found = measure_for_classes(windows, series)
    assert found.mean.tolist() == [np.mean(levels)]
    np.testing.assert_array_equal(found.std, np.array([std], np.float32), strict=True)


@pytest.mark.parametrize(
    ("peaks", "height", "skipped"),
    [
        pytest.param([5], 20, [], id="within 20 deviations"),
        pytest.param([5], -21, [5], id="one peak"),
        pytest.param([2, 3, 4, 8], 21, [2, 3, 4, 8], id="two peaks in a quarter of the windows"),
        pytest.param([2, 3, 4, 5, 8], 21, [], id="two peaks in more than a quarter"),
        pytest.param([0, 4, 8], 21, [], id="three peaks"),
    ],
)
def test_windows_with_a_peak_are_skipped_only_if_it_is_rare(peaks: list[int], height: int, skipped: list[int]) -> None:
    windows = np.zeros((16, 3, 2), np.float32)
    windows[peaks, 0, 0] = height
    assert np.flatnonzero(~find_without_rare_peaks(windows)).tolist() == skipped


def test_recurring_peaks_of_one_channel_do_not_excuse_a_rare_peak_of_another() -> None:
    windows = np.zeros((16, 3, 2), np.float32)
    windows[[1, 4, 8], 0, 0] = 21
    windows[12, 0, 1] = 21
    assert np.flatnonzero(~find_without_rare_peaks(windows)).tolist() == [12]
