"""A simulation applies a gateway's robust rules to all updates of a round."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.simulated_digits import run, step_of
from fleetfed_testing.training_jobs import Fixed, trained


@pytest.mark.parametrize(
    ("defense", "step"),
    [
        ({"proportion": 0}, -0.025),
        ({}, 0.01),
        ({"rule": "krum", "proportion": 0}, 0.01),
        ({"rule": "median", "proportion": 0}, 0.01),
        ({"norm_bound": 1000, "proportion": 0}, 0.01),
    ],
)
def test_a_defense_withstands_a_device_that_turns_the_mean(defense: dict[str, Any], step: float) -> None:
    def trainer(device: str, data: Any) -> Fixed:
        return Fixed(trained(-0.2 if device == "d-01" else 0.01, examples=50))

    result = run(1, trainer=trainer, weighting="uniform", patch={"bits": 16}, mode="plain", defense=defense)
    assert step_of(result) == pytest.approx(step, abs=0.002)
