"""Federated statistics equal those of the pooled data."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner
from sklearn.preprocessing import StandardScaler

from fleetfed import statistics
from fleetfed.cli.app import cli
from fleetfed.shared.aggregate.statistics import check_statistics, encode_statistics
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.wire.analytics import StatisticsQuery


@pytest.mark.parametrize(("mean", "std"), [(0, 1), (-80, 3), (1e9, 1), (0, 1e-4), (3e12, 1e11)])
def test_moments_and_histograms_equal_those_of_the_pooled_data(mean: float, std: float) -> None:
    rng = np.random.default_rng(0)
    parts = [rng.normal(mean + n * std, std, (7 * n + 1, 5, 3)) for n in range(6)]
    parts[2][0, 0, 1] = parts[3][1, 1, 1] = np.nan
    found, pooled = statistics([(x, np.zeros(len(x), int)) for x in parts]), np.concatenate(parts).reshape(-1, 3)
    scaler = StandardScaler().fit(pooled)
    np.testing.assert_allclose(found.mean, scaler.mean_, rtol=1e-14, atol=2**-32)
    np.testing.assert_allclose(found.variance, scaler.var_, rtol=1e-5)
    assert (found.count.tolist(), found.missing.tolist()) == (scaler.n_samples_seen_.tolist(), [0, 2, 0])
    for values, edges, counts in zip(pooled.T, found.edges, found.histogram, strict=True):
        assert counts.tolist() == np.histogram(values[~np.isnan(values)].clip(edges[0], edges[-1]), edges)[0].tolist()


def test_uint8_inputs_are_scaled_to_the_unit_range() -> None:
    found = statistics([(np.full((4, 2, 2, 1), 51, np.uint8), np.zeros(4, int))] * 2)
    assert [*found.mean, *found.variance, found.histogram.sum()] == pytest.approx([0.2, 0, 32])


def test_class_counts_do_not_depend_on_per_device_label_order() -> None:
    data = [(np.ones((3, 1)), np.array(names)) for names in (["walk", "walk", "fall"], ["sit", "Fall", "walk"])]
    found = statistics(data, class_names=["walk", "fall", "run"])
    assert (found.class_shares.tolist(), found.other_labels) == ([0.6, 0.4, 0.0], 1)


def test_regression_targets_are_counted_as_other_labels() -> None:
    found = statistics([(np.ones((2, 1)), np.array([0.5, -3.0]))])
    assert (found.class_counts.size, found.other_labels) == (0, 2)


def test_mismatched_devices_and_huge_values_are_excluded() -> None:
    usual, y = np.array([[1.0, 2.0], [3.0, 4.0]]), np.zeros(2, int)
    found = statistics([(usual, y), (usual, y), (np.ones((2, 7)), y), (usual * [1e30, 1], y)])
    assert (found.devices, found.left_out, found.mean.tolist(), found.missing.tolist()) == (3, 1, [2, 3], [2, 0])


@pytest.mark.parametrize(
    ("widths", "problem"), [((3, 5, 6), "no majority"), ((2, 4), "no majority"), ((2000,), "1024")]
)
def test_unusable_feature_counts_raise_config_error(widths: tuple[int, ...], problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        statistics([(np.ones((2, width)), np.zeros(2, int)) for width in widths])


@pytest.mark.parametrize(("place", "word"), [(0, 2), (24, 2), (24, 0), (25, 1 << 46), (-1, 9), (-7, 0)])
def test_impossible_sums_are_rejected(place: int, word: int) -> None:
    query = StatisticsQuery(features=1, bins=2, low=(0.0,), high=(4.0,))
    words = list(encode_statistics(query, dataset.load(DataConfig(), arrays=np.array([[1.0], [3.0]]))))
    check_statistics(query, words, count=1)
    words[place] = word
    with pytest.raises(RemoteProtocolError):
        check_statistics(query, words, count=1)


def test_data_describe_counts_empty_csv_cells_as_missing(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("t,h,label\n1,,dry\n3,50,wet\n")
    (tmp_path / "b.csv").write_text("t,h,label\nNaN,70,wet\n")
    arguments = ["data", "describe", str(tmp_path), "--class-name", "dry", "--class-name", "wet"]
    found = json.loads(CliRunner().invoke(cli, [*arguments, "--json"]).output)
    assert (found["mean"], found["missing"], found["class_counts"]) == ([2, 60], [1, 1], [1, 2])
    shown = CliRunner().invoke(cli, arguments).output
    assert "3 examples on 2 devices" in shown
    assert "66.7%" in shown


def test_data_describe_applies_target_and_ignore_options(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("time,a,rain\nMonday,1,0.5\nTuesday,3,1.5\n")
    arguments = ["data", "describe", str(tmp_path), "--label-column", "rain"]
    failed = CliRunner().invoke(cli, arguments)
    assert "['time'] (--ignore on the command line)" in f"{failed.output}{failed.exception}"
    assert "normal for regression" in CliRunner().invoke(cli, [*arguments, "--ignore", "time"]).output


@pytest.mark.long_cases
@pytest.mark.parametrize("code", [65535, -127, 1e30])
@pytest.mark.parametrize("rows", [40, 2000])
def test_one_outlier_distorts_neither_inputs_nor_targets(rows: int, code: float) -> None:
    readings = np.random.default_rng(0).normal((21, 1), (1.2, 0), (10, rows, 2)).astype(np.float32)
    readings[0, 20] = code
    spans = np.lib.stride_tricks.sliding_window_view(readings, 9, axis=1).swapaxes(2, 3)
    found = statistics([(each[:, :-1], each[:, -1]) for each in spans], bins=0)
    assert found.missing.tolist() == [8, 8]
    for mean, variance in ((found.mean, found.variance), (found.target_mean, found.target_variance)):
        assert [*mean, *np.sqrt(variance)] == pytest.approx([21, 1, 1.2, 0], abs=0.2)


def test_the_peaks_of_sparse_features_are_not_outliers() -> None:
    x = np.zeros((4000, 2))
    x[:20, 0], x[0, 1] = np.random.default_rng(0).exponential(500, 20), 1
    np.testing.assert_allclose(statistics([x]).variance, x.var(axis=0))


@pytest.mark.parametrize(("y", "moments"), [([30, 50], [40, 100]), ([300, 500], [400, 10_000]), (["a", "b"], [])])
def test_only_numeric_targets_have_moments(y: list[object], moments: list[int]) -> None:
    found = statistics([(np.ones((2, 1)), np.array(y))])
    assert [*found.target_mean, *found.target_variance] == moments
