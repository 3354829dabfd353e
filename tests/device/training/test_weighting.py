"""Covers how much unequal work counts."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest
from fleetfed_testing.training_jobs import CARD, plan, trained

from fleetfed import simulate
from fleetfed.device.training.weighting import assign_weight
from fleetfed.sdk.data.datasets import digits
from fleetfed.shared.model.card import TensorKind
from fleetfed.shared.wire.messages import Training


@pytest.mark.parametrize(
    ("steps", "planned", "scale", "weight"), [(10, 0, 1, 12), (8, 10, 1.25, 12), (5, 10, 1.5, 16), (1, 100, 1.5, 40)]
)
def test_partial_work_is_compensated_mostly_by_update_weight(
    steps: int, planned: int, scale: float, weight: int
) -> None:
    result = dataclasses.replace(trained(examples=12), steps=steps, planned=planned)
    before = result.delta.copy()
    rest = (TensorKind.TRAINED,) * (len(CARD.table.splits()) - 1)
    card = dataclasses.replace(CARD, kinds=(TensorKind.VARIANCE, *rest))
    assert assign_weight(result, plan(), Training(), card).weight == weight
    statistics, *weights = card.table.splits()
    np.testing.assert_array_equal(result.delta[statistics], before[statistics])
    for part in weights:
        np.testing.assert_allclose(result.delta[part], scale * before[part])


@pytest.mark.parametrize(("seen", "weight"), [(100, 50), (200, 25), (10_000, 4)])
def test_large_norm_update_is_downweighted_only_as_far_as_its_work_explains(seen: int, weight: int) -> None:
    quantization = dataclasses.replace(plan().train.quantization, usual_work=100.0)
    result = dataclasses.replace(trained(examples=50), seen=seen)
    result.delta[:] = 2.2 * quantization.clips[0]
    assert assign_weight(result, plan(quantization=quantization), Training(), CARD).weight == weight


@pytest.mark.parametrize(("usual_work", "rms", "weight"), [(100.0, 0.45, 22), (0.0, 2.2, 50)])
def test_a_large_update_keeps_its_weight_if_it_cannot_be_an_outlier(usual_work: float, rms: float, weight: int) -> None:
    quantization = dataclasses.replace(plan().train.quantization, usual_work=usual_work)
    result = dataclasses.replace(trained(examples=50), seen=10_000)
    result.delta[:] = rms * quantization.clips[0]
    assert assign_weight(result, plan(quantization=quantization), Training(), CARD).weight == weight


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.filterwarnings("ignore:round .* (weight_cap|clips.reach)")
@pytest.mark.parametrize("weight_cap", [1000, 1])
@pytest.mark.parametrize("batches", [0, 90])
def test_a_device_with_sixty_times_the_data_counts_and_the_model_learns(weight_cap: int, batches: int) -> None:
    data = digits()
    x, y = data.x, data.y
    devices = [(x[at : at + 20], y[at : at + 20]) for at in (0, 20, 40)] + [(x[60:1260], y[60:1260])]
    run = simulate(
        "digits",
        devices,
        6,
        validation=(x[1260:], y[1260:]),
        mode="plain",
        pace=lambda *_: 1.0,
        progress=False,
        epochs=5,
        optimizer="adam",
        learning_rate=0.003,
        seconds=batches,
        time_budget_factor=0,
        weight_cap=weight_cap,
    )
    assert [row["contributors"] for row in run.history] == [4] * 6
    assert run.history[-1]["accuracy"] > 0.8
