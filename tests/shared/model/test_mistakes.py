"""Which scores show that a model fits well enough to look for mistakes in a device's data."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
from fleetfed_testing.linear_models import classifier, regression

from fleetfed.shared.model.mistakes import may_judge

CLASSIFIER, REGRESSION = classifier().card, regression().card


@pytest.mark.parametrize(
    ("card", "metrics", "fits"),
    [
        (CLASSIFIER, {}, False),
        (replace(CLASSIFIER, arrived_trained=True), {"accuracy": 0.3}, True),
        (CLASSIFIER, {"holdout_accuracy": 0.75}, True),
        (CLASSIFIER, {"holdout_accuracy": 0.74}, False),
        (CLASSIFIER, {"accuracy": 0.5, "holdout_accuracy": 0.9}, False),
        (CLASSIFIER, {"accuracy": 0.95, "balanced_accuracy": 0.6}, False),
        (CLASSIFIER, {"holdout_accuracy": 0.7, "holdout_balanced_accuracy": 0.8}, True),
        (CLASSIFIER, {"accuracy": 0.95, "baseline_accuracy": 0.95}, False),
        (REGRESSION, {"holdout_error": 0.5, "holdout_baseline_error": 1.0}, True),
        (REGRESSION, {"holdout_error": 0.51, "holdout_baseline_error": 1.0}, False),
        (REGRESSION, {"error": math.nan, "baseline_error": 1.0}, False),
        (REGRESSION, {"error": 0.0}, False),
    ],
)
def test_model_judges_only_if_it_arrived_trained_or_fits(card, metrics, fits) -> None:
    assert may_judge(card, metrics) is fits
