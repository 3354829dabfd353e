"""A device declines instead of filling a cohort with zeros."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.training_jobs import CARD, Fixed, evaluation, job, plan, trained

from fleetfed.device.purposes.statistics import ComputeStatistics
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.trainer import Evaluated, Signals, Trained, TrainingDeclinedError, TrainingTask
from fleetfed.device.update import TrainingJob, make_update
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.round_scheme import derive_scheme
from fleetfed.shared.wire.analytics import AnalyticsQuery, CountQuery, StatisticsQuery
from fleetfed.shared.wire.masking import SecureAggregation
from fleetfed.shared.wire.messages import DeclineReason, Mode
from fleetfed.shared.wire.privacy import Mechanism, Privacy

SIZES = tuple(each.size for each in CARD.tensors)
PLAIN: dict[str, Any] = {"quantization": replace(plan().train.quantization, weight_cap=1)}
SECURE = PLAIN | {"mode": Mode.SECURE, "secure": SecureAggregation(seal_key=bytes(32), minimum_cohort=5)}


class WithoutHoldout(Fixed):
    data: TrainingData

    def evaluate(self, task: TrainingTask) -> Evaluated:
        return Evaluated()


@pytest.mark.parametrize(
    ("asked", "result", "said"),
    [
        ({"analytics": AnalyticsQuery(counts=CountQuery(classes=10))}, trained(), "metrics need"),
        ({"analytics": AnalyticsQuery(channels=4)}, trained(), "drift detection needs"),
        ({}, trained(0.0), "changed no weight"),
        ({}, replace(trained(), steps=9, planned=901), "9 of 901 batches"),
    ],
)
def test_device_that_cannot_contribute_declines_secure_but_not_plain_rounds(
    asked: dict[str, Any], result: Trained, said: str
) -> None:
    with pytest.raises(TrainingDeclinedError, match=f"cannot_answer: .*{said}"):
        make_update(WithoutHoldout(result), job(**SECURE, **asked), lambda: False)
    assert make_update(WithoutHoldout(result), job(**PLAIN, **asked), lambda: False).weight == 1


@pytest.mark.parametrize(("steps", "planned"), [(1, 100), (10, 100_000)])
def test_a_straggler_with_enough_work_contributes(steps: int, planned: int) -> None:
    trainer = Fixed(replace(trained(), steps=steps, planned=planned))
    made = make_update(trainer, job(**SECURE), lambda: False).training
    assert made is not None
    assert made.steps == steps


def dp_job(mechanism: Mechanism, *, has_floor: bool, **asked: Any) -> TrainingJob:
    privacy = Privacy(
        mechanism=mechanism, clip=100.0, noise_multiplier=1.0, max_participations=1, epsilon=10.0, delta=1e-6
    )
    return replace(job(**SECURE, **asked, privacy=privacy), has_floor=has_floor)


FAILURES = [trained(0.0), TrainingDeclinedError(DeclineReason.DIVERGED, "the loss is nan")]


@pytest.mark.parametrize("result", FAILURES)
@pytest.mark.parametrize("mechanism", [Mechanism.COORDINATOR, Mechanism.GATEWAYS])
def test_a_failed_training_declines_a_secure_dp_round_only_without_a_floor(
    mechanism: Mechanism, result: object
) -> None:
    with pytest.raises(TrainingDeclinedError):
        make_update(Fixed(result), dp_job(mechanism, has_floor=False), lambda: False)
    assert make_update(Fixed(result), dp_job(mechanism, has_floor=True), lambda: False).weight == 1


@pytest.mark.parametrize("result", FAILURES)
def test_a_coordinator_trusted_with_the_noise_gets_a_full_random_update_instead_of_zeros(result: object) -> None:
    asked = dp_job(Mechanism.COORDINATOR, has_floor=True)
    layout = derive_scheme(asked.plan.plan, SIZES).ring.layout
    bodies = (make_update(Fixed(result), asked, lambda: False).body for _ in range(2))
    first, second = (layout.unpack(np.asarray(body))[0] for body in bodies)
    assert 90 < np.linalg.norm(first) <= 100
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.1


@pytest.mark.parametrize(
    ("asked", "result"),
    [
        ({"analytics": AnalyticsQuery(counts=CountQuery(classes=10))}, trained()),
        ({}, replace(trained(), steps=9, planned=901)),
    ],
)
def test_a_device_without_an_answer_declines_under_a_floor_that_trusts_the_coordinator(
    asked: dict[str, Any], result: Trained
) -> None:
    with pytest.raises(TrainingDeclinedError, match="cannot_answer"):
        make_update(Fixed(result), dp_job(Mechanism.COORDINATOR, has_floor=True, **asked), lambda: False)
    assert make_update(Fixed(result), dp_job(Mechanism.GATEWAYS, has_floor=True, **asked), lambda: False).weight == 1


@pytest.mark.parametrize("others", [0, 10])
def test_a_masked_sum_shows_held_out_scores_only_if_every_device_has_some(others: int) -> None:
    ring = derive_scheme(plan(**SECURE), SIZES).ring

    def summed() -> Any:
        results = (replace(trained(), holdout_examples=n, holdout_score=0.5) for n in (7, *[others] * 4))
        bodies = [np.asarray(make_update(Fixed(each), job(**SECURE), lambda: False).body) for each in results]
        return np.sum(bodies, axis=0)[ring.layout.value_words :]

    words = summed()
    assert np.count_nonzero(words != summed()) == (0 if others else 3), "number, score and loss are random"
    ring.meta.clear_blinded_holdout(words)
    meta = ring.meta.decode(words, count=5)
    assert (meta.holdout_examples, meta.holdout_score) == ((47, 0.5) if others else (0, None))


@pytest.mark.parametrize("row", [[1.0], [1.0, 2.0, 3.0], [1.0, np.nan]])
def test_a_device_without_the_features_declines_statistics(row: list[float]) -> None:
    trainer = WithoutHoldout(None)
    trainer.data = TrainingData(DataConfig(), arrays=np.array([row] * 4))
    assert ComputeStatistics(StatisticsQuery())(trainer, Signals())
    with pytest.raises(TrainingDeclinedError, match="cannot_answer"):
        ComputeStatistics(StatisticsQuery(features=2))(trainer, Signals())


def test_a_device_without_held_out_examples_declines_only_a_secure_evaluation() -> None:
    with pytest.raises(TrainingDeclinedError, match="cannot_answer: an evaluation needs"):
        evaluation(**SECURE).make_update(WithoutHoldout(None), lambda: False)
    assert evaluation().make_update(WithoutHoldout(None), lambda: False).dimension == 0


@pytest.mark.long_cases
@pytest.mark.parametrize("ratio", [1, 3, 30])
def test_coarse_clips_make_a_sum_no_closer_to_its_largest_update(ratio: float) -> None:
    deltas = np.random.default_rng(0).normal(0, 0.01 / ratio, (5, CARD.parameters)).astype(np.float32)
    deltas[0] *= ratio
    exact = np.corrcoef(deltas.sum(axis=0), deltas[0])[0, 1]
    for clip in (0.1, 0.3, 1.0, 10.0, 100.0):
        asked = job(**SECURE | {"quantization": replace(PLAIN["quantization"], clips=(clip,) * len(SIZES))})
        bodies = [
            np.asarray(make_update(Fixed(replace(trained(), delta=delta)), replace(asked, seed=[i]), bool).body)
            for i, delta in enumerate(deltas)
        ]
        values, _ = derive_scheme(asked.plan.plan, SIZES).ring.layout.unpack(np.sum(bodies, axis=0))
        assert np.corrcoef(values, deltas[0])[0, 1] < exact
