"""A simulation applies a robust rule where a fleet does: at plain gateways, and to the sums of sites."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.simulated_digits import run, step_of
from fleetfed_testing.training_jobs import Fixed, trained

SITES = {f"d-0{number + 1}": {"site": f"s{number // 2}"} for number in range(6)}


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("settings", "lie", "contributors", "step"),
    [
        ({"mode": "plain"}, -0.04, 6, 0.0017),
        ({"mode": "plain", "robust": "trimmed_mean"}, -0.04, 6, 0.01),
        ({"mode": "plain", "robust": "median"}, -0.2, 5, 0.01),
        ({"mode": "secure", "robust": "median", "device_labels": SITES, "minimum_cohort": 2}, -0.2, 6, 0.01),
    ],
)
def test_a_rule_withstands_a_device_that_turns_the_mean(
    settings: dict[str, Any], lie: float, contributors: int, step: float
) -> None:
    def trainer(device: str, data: Any) -> Fixed:
        return Fixed(trained(lie if device == "d-01" else 0.01, examples=50))

    result = run(1, trainer=trainer, weight_cap=1, patch={"bits": 16}, **settings)
    assert result.history[0]["contributors"] == contributors
    assert step_of(result) == pytest.approx(step, abs=0.002)
