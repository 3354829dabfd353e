from __future__ import annotations

import math

import pytest

from fleetfed.shared.wire.metric import Metric, Score


@pytest.mark.parametrize(
    ("metric", "value", "target", "reached"),
    [
        (Metric.ACCURACY, 0.9, 0.9, True),
        (Metric.ACCURACY, 0.89, 0.9, False),
        (Metric.ACCURACY, 1.0, 0.0, False),
        (Metric.ERROR, 2.0, 2.0, True),
        (Metric.ERROR, 2.1, 2.0, False),
        (Metric.LOSS, 1.9, 2.0, True),
        (Metric.ERROR, 0.0, 0.0, False),
        (Metric.ERROR, math.nan, 2.0, False),
    ],
)
def test_target_comparison_respects_the_metric_direction(
    metric: Metric, value: float, target: float, reached: bool
) -> None:
    assert Score(metric, value).reaches(target) is reached


def test_score_prefers_validation_metric_over_holdout_metric() -> None:
    metrics = {"loss": 1.5, "holdout_error": 3.0, "error": 2.0}
    assert Score.of(metrics) == Score(Metric.ERROR, 2.0)
    assert Score.of({"holdout_error": 3.0}) == Score(Metric.ERROR, 3.0, held_out=True)
    assert Score.of({"accuracy": None}) is None


def test_score_falls_back_to_loss_only_without_another_metric() -> None:
    assert Score.of({"loss": 1.5, "holdout_loss": 2.0, "accuracy": None}) == Score(Metric.LOSS, 1.5)
    assert Score.of({"loss": 1.5, "holdout_accuracy": 0.5}) == Score(Metric.ACCURACY, 0.5, held_out=True)


def test_accuracy_prints_four_decimals_and_error_four_significant_digits() -> None:
    assert str(Score(Metric.ACCURACY, 0.94123)) == "0.9412"
    assert str(Score(Metric.ERROR, 0.00123456)) == "0.001235"
    assert str(Score(Metric.ERROR, 1234.56)) == "1235"


def test_score_series_contains_a_single_metric_kind() -> None:
    rows = [{"error": 3.0}, {"accuracy": 0.5}, {"holdout_accuracy": 0.2}, {}]
    assert [score and score.value for score in Score.series(rows)] == [None, 0.5, None, None]
    assert [score and score.value for score in Score.series(rows[2:])] == [0.2, None]
