"""A detector's examples are standardized by robust statistics of their own."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.pumps import model, rows, windows_of

from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.machine_statistics import MachineStatistics, find_plausible, measure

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
