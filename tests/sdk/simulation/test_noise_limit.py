"""Covers the limit on the DP noise in a model, whoever adds it and whatever the server optimizer does."""

from __future__ import annotations

import math
import os
import random
import re
import warnings
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.training_jobs import CARD, Fixed, trained

from fleetfed import Run, simulate
from fleetfed.cloud_coordinator.coordinator.privacy import planner
from fleetfed.cloud_coordinator.coordinator.settings.privacy import GatewayNoise
from fleetfed.cloud_coordinator.coordinator.training.noise import NoiseTolerance
from fleetfed.sdk.models import as_run
from fleetfed.shared.model.table import read_weights, split_weights
from fleetfed.shared.patch.delta import rms

pytest.importorskip("dp_accounting")

PRIVACY = {"epsilon": 2, "participations": 4}
ROUND_SHARE = 0.25 / math.sqrt(4)
"""The noise that one of the four rounds may add to a trained model."""


@pytest.fixture(autouse=True)
def repeatable_noise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "urandom", random.Random(1).randbytes)


@pytest.fixture(scope="module")
def untrained() -> Run:
    return as_run("digits", seed=1)


@pytest.fixture(scope="module")
def working(untrained: Run) -> Run:
    return train(untrained, privacy=None)


def train(start: Run, rounds: int = 1, *, devices: int = 12, sites: int = 1, **settings: Any) -> Run:
    """Run rounds whose updates are negligible, so that the weights change only by noise."""
    labels = {str(number): {"site": str(number % sites)} for number in range(devices)}
    data = dict.fromkeys(labels, (np.zeros((4, *CARD.input_shape), np.float32), np.arange(4)))
    defaults: dict[str, Any] = {"privacy": PRIVACY, "minimum_cohort": 2, "workers": 1, "progress": False}
    settings = defaults | settings
    return simulate(start, data, rounds, device_labels=labels, trainer=lambda *_: Fixed(trained(1e-5)), **settings)


def kernel_error(before: Run, after: Run) -> float:
    """Return the noise relative to each kernel's own rms, summed over the kernels in quadrature."""
    weights = read_weights(before.model, CARD.table)
    noise = rms(read_weights(after.model, CARD.table) - weights)
    kernels = [tensor.ravel() for tensor in split_weights(weights, CARD.table) if tensor.ndim > 1]
    return math.hypot(*(noise / rms(kernel) for kernel in kernels))


def noise_share(before: Run, after: Run) -> float:
    weights = read_weights(before.model, CARD.table)
    return rms(read_weights(after.model, CARD.table) - weights) / rms(weights)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"privacy": PRIVACY | {"mechanism": "gateways"}, "sites": 4},
        {"privacy": PRIVACY | {"mechanism": "devices", "honest": 2}},
        {"update_bytes": 8000},
    ],
    ids=["coordinator", "gateways", "devices", "sketched"],
)
def test_first_dp_round_lowers_the_clip_to_fit_the_noise(working: Run, settings: dict[str, Any]) -> None:
    run = train(working, **settings)
    assert kernel_error(working, run) == pytest.approx(ROUND_SHARE, rel=0.08)
    assert run.history[-1]["limits"] == ("noise_clip",)
    assert "the clip was lowered" in run.warnings[0]


@pytest.mark.long
def test_configured_clip_is_kept_if_the_model_tolerates_its_noise(working: Run) -> None:
    run = train(working, privacy=PRIVACY | {"clip": 0.001})
    assert kernel_error(working, run) < ROUND_SHARE / 10
    assert run.history[-1]["limits"] == ()


@pytest.mark.long
def test_step_is_scaled_down_if_few_devices_at_several_sites_answer(working: Run) -> None:
    privacy = PRIVACY | {"mechanism": "gateways"}
    run = train(working, sites=3, privacy=privacy, pace=lambda name, _: 0.0 if int(name) < 6 else None)
    assert kernel_error(working, run) == pytest.approx(ROUND_SHARE, rel=0.08)
    assert "noise_step" in run.history[-1]["limits"]


@pytest.mark.long_cases
@pytest.mark.parametrize("selection", [{"fraction": 0.25}, {"cohort_cap": 10}])
def test_round_of_a_quarter_of_the_fleet_gets_half_the_noise(working: Run, selection: dict[str, Any]) -> None:
    run = train(working, devices=40, **selection)
    assert 0.3 < kernel_error(working, run) / ROUND_SHARE < 0.53


class CustomMomentum:
    def __init__(self) -> None:
        self.velocity = np.zeros(CARD.parameters)

    def step(self, mean: Any) -> Any:
        mean *= 5
        self.velocity = 0.9 * self.velocity + mean
        return self.velocity


@pytest.mark.long
@pytest.mark.parametrize("name", ["fedavg", "momentum", "adam", "custom"])
def test_server_optimizer_cannot_amplify_the_noise_of_a_budget(working: Run, name: str) -> None:
    server: Any = CustomMomentum() if name == "custom" else {"name": name, "learning_rate": 3.0}
    run = train(working, 16, devices=3, server=server, privacy=PRIVACY | {"participations": 16})
    assert 0.15 < kernel_error(working, run) < 0.3


@pytest.mark.long
def test_untrained_model_keeps_its_larger_allowance_in_later_rounds(untrained: Run) -> None:
    assert noise_share(untrained, train(untrained, 4)) == pytest.approx(1.2, rel=0.08)


@pytest.mark.long
def test_model_trained_from_scratch_is_protected_from_rounds_with_few_devices(untrained: Run) -> None:
    run = train(untrained, 4, pace=lambda name, number: 0.0 if number == 1 or int(name) < 3 else None)
    # The first round alone adds 0.5.
    assert noise_share(untrained, run) < 0.6


@pytest.mark.long
def test_dp_step_beyond_the_policy_does_not_blame_the_learning_rate(working: Run) -> None:
    told = " ".join(train(working, policy={"largest_step": 0.001}).warnings)
    assert "largest_step" in told
    assert "learning rate" not in told


@pytest.mark.long
def test_privacy_plan_predicts_the_noise_of_a_round(untrained: Run) -> None:
    fleet = planner.PlannedFleet(devices=12, cohort=12, rounds=4, parameters=CARD.parameters, sites=3)
    tolerance = NoiseTolerance.of(untrained.model, CARD)
    predicted = planner.plan(GatewayNoise(epsilon=2, participations=4), fleet, tolerance)
    with pytest.warns(UserWarning, match="DP noise") as caught:
        run = train(untrained, sites=3, privacy=PRIVACY | {"mechanism": "gateways"})
    assert noise_share(untrained, run) * tolerance.weight_rms == pytest.approx(predicted["sigma_per_weight"], rel=0.08)
    assert str(caught[0].message) in predicted["warnings"]


@pytest.mark.long
@pytest.mark.parametrize("fraction", [1.0, 0.5])
def test_small_fleet_is_told_the_smallest_size_without_a_warning(untrained: Run, fraction: float) -> None:
    def advised_sizes(devices: int) -> list[str]:
        with warnings.catch_warnings(record=True, action="always") as caught:
            train(untrained, devices=devices, fraction=fraction, privacy=PRIVACY | {"epsilon": 100})
        return re.findall(r"needs about (\d+) devices", " ".join(str(warning.message) for warning in caught))

    (needed,) = advised_sizes(6)
    assert advised_sizes(int(needed) - 1) == [needed]
    assert advised_sizes(int(needed)) == []


@pytest.mark.long
def test_noise_of_a_long_run_from_scratch_does_not_grow_exponentially(untrained: Run) -> None:
    run = train(untrained, 120, devices=2, privacy={"epsilon": 2, "participations": 120})
    # A constant share of the growing rms would give 7.
    assert noise_share(untrained, run) < 3.5
