"""A device declines instead of filling a cohort with zeros."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.training_jobs import Fixed, job, plan, trained

from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.trainer import Evaluated, Signals, Trained, TrainingDeclinedError, TrainingTask
from fleetfed.device.training.work import Describe
from fleetfed.device.update import make_update
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.wire.analytics import AnalyticsQuery, CountQuery, StatisticsQuery
from fleetfed.shared.wire.masking import SecureAggregation
from fleetfed.shared.wire.messages import DeclineReason, Mode, Weighting
from fleetfed.shared.wire.privacy import Mechanism, Privacy

PLAIN: dict[str, Any] = {"quantization": replace(plan().quantization, weight_cap=1)}
SECURE = PLAIN | {"mode": Mode.SECURE, "secure": SecureAggregation(seal_key=bytes(32), minimum_cohort=5)}


class WithoutHoldout(Fixed):
    data: TrainingData

    def evaluate(self, task: TrainingTask) -> Evaluated:
        return Evaluated()


@pytest.mark.parametrize(
    ("asked", "result", "said"),
    [
        ({"evaluation": True}, trained(), "an evaluation needs"),
        ({"analytics": AnalyticsQuery(counts=CountQuery(classes=10))}, trained(), "metrics need"),
        ({"analytics": AnalyticsQuery(channels=4)}, trained(), "drift detection needs"),
        ({}, trained(0.0), "changed no weight"),
        ({}, replace(trained(), steps=9, planned=901), "9 of 901 batches"),
    ],
)
def test_a_device_without_an_answer_declines_a_secure_round(asked: dict[str, Any], result: Trained, said: str) -> None:
    with pytest.raises(TrainingDeclinedError, match=f"cannot_answer: .*{said}"):
        make_update(WithoutHoldout(result), job(**SECURE, **asked), lambda: False)
    assert make_update(WithoutHoldout(result), job(**PLAIN, **asked), lambda: False).weight == 1


@pytest.mark.parametrize(("steps", "planned"), [(1, 100), (10, 100_000)])
def test_a_straggler_with_enough_work_contributes(steps: int, planned: int) -> None:
    trainer = Fixed(replace(trained(), steps=steps, planned=planned))
    assert make_update(trainer, job(**SECURE), lambda: False).training.steps == steps


@pytest.mark.parametrize("result", [trained(0.0), TrainingDeclinedError(DeclineReason.DIVERGED, "the loss is nan")])
def test_a_secure_dp_round_gets_zeros_only_under_a_floor(result: object) -> None:
    privacy = Privacy(
        mechanism=Mechanism.COORDINATOR,
        clip=100.0,
        noise_multiplier=1.0,
        max_participations=1,
        epsilon=10.0,
        delta=1e-6,
    )
    private = job(**SECURE, privacy=privacy, weighting=Weighting.UNIFORM)
    with pytest.raises(TrainingDeclinedError):
        make_update(Fixed(result), private, lambda: False)
    assert make_update(Fixed(result), replace(private, has_floor=True), lambda: False).weight == 1


@pytest.mark.parametrize("row", [[1.0], [1.0, 2.0, 3.0], [1.0, np.nan]])
def test_a_device_without_the_features_declines_statistics(row: list[float]) -> None:
    trainer = WithoutHoldout(None)
    trainer.data = TrainingData(DataConfig(), arrays=np.array([row] * 4))
    assert Describe(StatisticsQuery())(trainer, Signals()).statistics
    with pytest.raises(TrainingDeclinedError, match="cannot_answer"):
        Describe(StatisticsQuery(features=2))(trainer, Signals())
