"""The figures of a report, from facts with known answers."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.local_report import small_report
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.sdk.local import report
from fleetfed.shared.wire.metric import Metric

REQUIRED = [
    "final_accuracy",
    "accuracy_by_round",
    "rounds",
    "devices",
    "gateways",
    "parameters",
    "model_bytes",
    "update_bytes_mean",
    "patch_bytes_mean",
    "wire_bytes_up",
    "wire_bytes_down",
    "float32_bytes_up",
    "seconds_per_round_median",
    "overhead_seconds_per_round_median",
    "device_rss_mb_max",
    "broker",
    "tls",
    "auth",
    "model_sha256",
    "device_model_sha256",
]


@pytest.fixture
def made() -> report.Report:
    return small_report()


def test_json_report_contains_all_required_keys(made: report.Report) -> None:
    table = json.loads(json.dumps(made.to_json()))
    assert set(REQUIRED) <= set(table)


def test_report_keys_are_named_after_the_model_metric(made: report.Report) -> None:
    table = replace(made, metric=Metric.ERROR).to_json()
    assert (table["final_error"], table["error_by_round"]) == (0.9, [0.5, 0.9])
    assert not [name for name in table if "accuracy" in name or "score" in name]


def test_report_computes_scores_traffic_and_timings(made: report.Report) -> None:
    assert made.score_by_round == [0.5, 0.9]
    assert (made.rounds, made.final_score) == (2, 0.9)
    assert (made.update_bytes_mean, made.patch_bytes_mean) == (100, 50)
    assert (made.wire_bytes_up, made.wire_bytes_down) == (1500, 8000)
    assert (made.gateway_bytes_up, made.gateway_bytes_down) == (70, 80)
    assert made.float32_bytes_up == 4 * 1000 * 2 * 2
    assert made.float32_bytes_down == 4 * 1000 * 2 * 2
    assert made.seconds_per_round_median == pytest.approx(0.7)
    # Round 1: 1000 ms less 1100..1700; round 3: 400 ms less 3100..3200 and 3300..3400.
    assert made.overhead_seconds_per_round_median == pytest.approx((0.4 + 0.2) / 2)
    assert made.rejected == {"late": 2}
    assert made.identical


def test_report_detects_a_device_with_a_different_model_hash(made: report.Report) -> None:
    made.device_model_sha256["d-2"] = "bb"
    assert not made.identical


@pytest.mark.long
@given(st.lists(st.tuples(st.integers(0, 40), st.integers(0, 40)), max_size=8))
def test_interval_union_matches_a_brute_force_count(intervals: list[tuple[int, int]]) -> None:
    moments = sum(any(start <= t < end for start, end in intervals) for t in range(5, 30))
    assert report.union(intervals, within=(5, 30)) == moments


def test_report_plot_writes_a_png_file(made: report.Report, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    report.plot(made, tmp_path / "accuracy.png")
    assert (tmp_path / "accuracy.png").read_bytes().startswith(b"\x89PNG")
