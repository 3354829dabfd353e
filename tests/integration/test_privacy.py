"""Covers private rounds of processes: devices, gateways and coordinator each add the noise that the plan names."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.local_fleet import running

from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.wire.messages import Command

pytest.importorskip("dp_accounting")

DEVICES, Z = 6, 40.0
CLIP = 0.001
"""So small that the model tolerates its noise, and no round lowers it."""


@pytest.mark.parametrize(
    ("mechanism", "variance"),
    # In units of one mechanism's whole noise: two leaf gateways and the coordinator; six shares where three would do.
    [
        pytest.param({"mechanism": "gateways", "sums": 2}, 3.0, marks=pytest.mark.slow),
        pytest.param({"mechanism": "devices", "honest": 3}, 2.0, marks=pytest.mark.slow),
    ],
    ids=["gateways", "devices"],
)
async def test_secure_dp_rounds_add_the_expected_noise_until_the_budget_is_exhausted(
    tmp_path: Path, mechanism: dict[str, Any], variance: float
) -> None:
    privacy = {"noise_multiplier": Z, "participations": 2, "clip": CLIP, "epsilon": 8.0, **mechanism}
    rounds = {"mode": "secure", "minimum_cohort": 3, "cohort_cap": 20, "quorum_minimum": DEVICES, "privacy": privacy}
    async with running(tmp_path, devices=DEVICES, cohort=3, gateways=2, rounds=rounds) as fleet:
        await fleet.begin(2)
        fact = await fleet.finished(2)
        assert fact["outcome"] == "committed"
        assert fact["contributors"] == DEVICES
        assert 0 < fact["epsilon"] < 8.0
        assert "training_loss" not in fact
        costs = (await fleet.ask(Command.ROUND_COSTS))["total"]
        assert (costs["unmeasured"], costs["training_seconds"]) == (2 * DEVICES, 0)
        with pytest.raises(RejectedError, match="does not cover evaluation"):
            await fleet.ask(Command.ROUND_EVALUATE)
        steps = np.diff(np.stack([await fleet.weights(number) for number in (0, 3)]), axis=0)
        # Two rounds, 65 weights: deviation of a mean's coordinate, within the chance of so few.
        expected = CLIP * Z * np.sqrt(2 * variance) / DEVICES
        assert expected / 1.5 < steps.std() < expected * 1.5
        # Every device has spent what it may: a third round finds nobody.
        await fleet.begin(1, deadline=3.0, expires=6.0)
        over = await fleet.finished(3)
        assert over["outcome"] == "aborted"
        assert over["declined"] == {"privacy_budget": DEVICES}
