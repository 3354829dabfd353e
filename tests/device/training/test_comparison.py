"""An update has the scores of both the plan's model and the release on the same examples, or neither."""

from __future__ import annotations

import itertools
import math
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing import object_detectors
from fleetfed_testing.deployed import changed
from fleetfed_testing.device_site import MODEL
from fleetfed_testing.training_jobs import CARD, Fixed, job, signed, trained

import fleetfed
from fleetfed.device.config import DeviceConfig
from fleetfed.device.purposes.jobs import EvaluationJob
from fleetfed.device.training.flower import FlowerTrainer
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import (
    Evaluated,
    Signals,
    Trained,
    TrainingDeclinedError,
    TrainingTask,
    UnfitPlanError,
)
from fleetfed.device.update import TrainingJob
from fleetfed.models import zoo
from fleetfed.shared import config
from fleetfed.shared.aggregate.meta import Comparison, Contribution, MetaLayout, MetaSum
from fleetfed.shared.errors import DataError, DataProblem, RemoteProtocolError
from fleetfed.shared.round_scheme import derive_scheme
from fleetfed.shared.wire.analytics import AnalyticsQuery, ComparisonQuery, CountQuery
from fleetfed.shared.wire.messages import EvaluatePurpose
from fleetfed.shared.wire.metric import COUNTED_METRICS, Metric
from fleetfed.shared.wire.privacy import Mechanism
from tests.device.training.test_contribution import SECURE, SIZES, dp_job

RELEASE = Path("release")
SCORES = Evaluated(loss=2.0, score=0.5, examples=8)
READS = itertools.count()


def comparing(metric: Metric = Metric.ACCURACY, **changes: Any) -> TrainingJob:
    compare = ComparisonQuery(version=1, sha256=bytes(32), metric=metric)
    analytics = AnalyticsQuery(compare=compare, counts=CountQuery(classes=10) if metric in COUNTED_METRICS else None)
    return replace(job(analytics=analytics, **changes), release=RELEASE)


class Scoring(Fixed):
    """Has fixed scores for both versions. The release's may be an error to raise."""

    def __init__(self, release: Any, candidate: Evaluated = SCORES) -> None:
        super().__init__(trained())
        self.release = release
        self.candidate = candidate

    def evaluate(self, task: TrainingTask) -> Any:
        if task.model != RELEASE:
            return self.candidate
        if isinstance(self.release, Exception):
            raise self.release
        return self.release


def sensor() -> tuple[Any, Any]:
    rng = np.random.default_rng(next(READS))
    return rng.random((600, *CARD.input_shape), dtype=np.float32), rng.integers(0, 10, 600)


def sensor_trainer(directory: Path) -> TfliteTrainer:
    table = {"identity": ".", "state": ".", "broker": {"host": "none"}, "data": {"function": f"{__name__}:sensor"}}
    return TfliteTrainer(config.build(DeviceConfig, table, where="test", base=directory))


def masked_sum(*trainers: Fixed) -> MetaSum:
    work = comparing(Metric.ACCURACY, **SECURE)
    meta = derive_scheme(work.plan.plan, SIZES).ring.meta
    total = np.sum([trainer_words(work, trainer) for trainer in trainers], axis=0)
    meta.clear_blinded_holdout(total)
    return meta.decode(total, count=len(trainers))


def trainer_words(work: TrainingJob, trainer: Fixed) -> Any:
    update = work.make_update(trainer, bool)
    return update.body[-update.meta_words :]


@pytest.mark.long_cases
@pytest.mark.parametrize("trains", [True, False])
@pytest.mark.parametrize("metric", [Metric.LOSS, Metric.F1])
@pytest.mark.parametrize("is_same_file", [True, False])
def test_both_versions_are_scored_on_one_reading_of_a_sensor(
    tmp_path: Path, trains: bool, metric: Metric, is_same_file: bool
) -> None:
    model, release = tmp_path / "model", tmp_path / "release"
    model.write_bytes(MODEL.data)
    release.write_bytes(MODEL.data if is_same_file else zoo.load("digits", seed=2).data)
    work: TrainingJob | EvaluationJob = replace(comparing(metric), model=model, release=release)
    if not trains:
        purpose = EvaluatePurpose(model_version=2, model_sha256=bytes(32), analytics=work.plan.plan.analytics)
        plan = signed(replace(work.plan.plan, purpose=purpose))
        work = EvaluationJob(plan=plan, card=CARD, model=model, release=release, seed=[1])
    trainer = sensor_trainer(tmp_path)
    result = work.work()(trainer, Signals(finish=lambda: True))
    if metric is Metric.F1:
        assert result.release_counts[0] == result.holdout_examples
        assert (result.counts == result.release_counts) == is_same_file
    else:
        assert result.comparison is not None
        assert result.comparison.examples == result.holdout_examples
        assert (result.comparison.candidate == result.comparison.release) == is_same_file
    assert trainer.data.read_if_available(CARD) is not trainer.data.read(CARD)


def test_object_detector_reports_both_f1_scores_without_counts(tmp_path: Path) -> None:
    built = object_detectors.model()
    model, release = tmp_path / "model", tmp_path / "release"
    model.write_bytes(changed(built, np.abs))
    release.write_bytes(built.data)
    x, y = object_detectors.squares(50)
    np.savez(tmp_path / "data.npz", x=x, y=0 * y)
    table = {"identity": ".", "state": ".", "broker": {"host": "none"}, "data": {"path": "data.npz"}}
    trainer = TfliteTrainer(config.build(DeviceConfig, table, where="test", base=tmp_path))
    analytics = AnalyticsQuery(compare=ComparisonQuery(version=1, sha256=bytes(32), metric=Metric.F1))
    purpose = EvaluatePurpose(model_version=2, model_sha256=bytes(32), metric=Metric.F1, analytics=analytics)
    plan = signed(replace(job().plan.plan, purpose=purpose))
    work = EvaluationJob(plan=plan, card=built.card, model=model, release=release, seed=[1])
    result = work.work()(trainer, Signals())
    assert not result.counts
    assert result.comparison is not None
    assert result.comparison.candidate < 0.5 < result.comparison.release == 1


def test_masked_sum_weights_both_scores_by_examples() -> None:
    larger = Scoring(Evaluated(1.0, 0.75, 24), Evaluated(1.0, 1.0, 24))
    total = masked_sum(Scoring(replace(SCORES, score=0.25)), larger)
    assert total.comparison == Comparison(examples=32, candidate=0.875, release=0.625)


@pytest.mark.parametrize(
    "unable", [Fixed(replace(trained(), holdout_examples=8, before_loss=1.0)), Scoring(Evaluated(), Evaluated())]
)
def test_device_that_cannot_evaluate_trains_and_hides_the_scores_of_the_others(unable: Fixed) -> None:
    assert masked_sum(Scoring(SCORES), unable).comparison is None


@pytest.mark.parametrize(
    "release",
    [
        RuntimeError("broken"),
        RuntimeError("its helper has no evaluate() method. See docs/how-to/trainers.md"),
        None,
        Evaluated(),
        replace(SCORES, examples=7),
        *(replace(SCORES, score=score) for score in (math.nan, math.inf, -0.1, 1.1)),
    ],
)
def test_device_without_a_valid_score_of_the_release_declines(release: Any) -> None:
    with pytest.raises(TrainingDeclinedError, match="cannot_answer: cannot compare"):
        comparing().make_update(Scoring(release), bool)


def test_device_without_the_counts_of_the_release_declines() -> None:
    class Predicting(Fixed):
        def predict_holdout(self, task: TrainingTask) -> Any:
            assert task.model != RELEASE
            yield np.eye(10, dtype=np.float32), np.zeros(10), np.arange(10)

    with pytest.raises(TrainingDeclinedError, match="cannot_answer: cannot compare"):
        comparing(Metric.F1, **SECURE).make_update(Predicting(trained()), bool)


def test_failed_comparison_does_not_hide_a_failure_of_the_training() -> None:
    trainer = Scoring(RuntimeError("broken"))
    trainer.result = DataError(DataProblem.MISSING, "the sensor is unplugged")
    with pytest.raises(DataError):
        comparing().make_update(trainer, bool)


def test_metric_that_the_model_lacks_is_the_fault_of_the_plan() -> None:
    with pytest.raises(UnfitPlanError, match="compares the error"):
        comparing(Metric.ERROR).make_update(Scoring(SCORES), bool)


def test_scoring_has_no_time_limit_and_gives_both_versions_the_same_draws(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = [time.monotonic()]
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])
    draws = []

    class Slow(Fixed):
        def evaluate(self, task: TrainingTask) -> Evaluated:
            clock[0] += 100
            draws.append(task.rng.random())
            assert not task.time_is_up(0)
            return SCORES

        def train(self, task: TrainingTask) -> Trained:
            draws.append(task.rng.random())
            assert task.until - clock[0] == pytest.approx(10)
            return trained()

    replace(comparing(), seconds=10).make_update(Slow(None), bool)
    assert draws[1] == draws[2]


def test_dp_plan_that_compares_is_rejected() -> None:
    work = dp_job(Mechanism.GATEWAYS, has_floor=True, analytics=comparing().plan.plan.analytics)
    with pytest.raises(RemoteProtocolError, match="a DP round cannot compare"):
        work.plan.mode.privacy.check()


@pytest.mark.parametrize("examples", [8, 0])
def test_flower_client_is_compared_if_it_evaluates(tmp_path: Path, examples: int) -> None:
    """Flower's default ``evaluate`` reports 0 examples."""
    client = SimpleNamespace(
        to_client=None,
        fit=lambda arrays, _: (arrays, 10, {}),
        evaluate=lambda arrays, _: (float(arrays[0][0]), examples, {}),
    )
    for name, weight in (("model", 1), ("release", 2)):
        model = fleetfed.from_flower([np.full(3, weight, np.float32)])
        (tmp_path / name).write_bytes(model.model)
    work = replace(comparing(Metric.LOSS), card=model.card, model=tmp_path / "model", release=tmp_path / "release")
    expected = Comparison(examples=8, candidate=1, release=2) if examples else None
    assert work.work()(FlowerTrainer(client), Signals()).comparison == expected


def test_sum_with_a_compared_accuracy_above_one_is_rejected() -> None:
    work = comparing(Metric.ACCURACY, **SECURE)
    meta = derive_scheme(work.plan.plan, SIZES).ring.meta
    words = trainer_words(work, Scoring(SCORES))
    meta.clear_blinded_holdout(words)
    words[-1] *= 3
    with pytest.raises(RemoteProtocolError, match="release_score"):
        meta.decode(words, count=1)


@pytest.mark.parametrize(
    ("metric", "faults", "candidate", "release"),
    [
        (Metric.BALANCED_ACCURACY, 1, 0.95, 0.5),
        (Metric.BALANCED_ACCURACY, 0, 0.9, 1.0),
        (Metric.ACCURACY, 1, SCORES.score, SCORES.score),
    ],
)
def test_any_classifier_reports_its_mean_recall_over_the_present_classes_if_the_plan_asks(
    metric: Metric, faults: int, candidate: float, release: float
) -> None:
    """The release always answers `normal`. The candidate finds the fault, and has ten false alarms."""
    y = np.repeat([0, 1], [100, faults])

    class Predicting(Scoring):
        def predict_holdout(self, task: TrainingTask) -> Any:
            answers = (np.arange(len(y)) >= 90) & (task.model != RELEASE)
            yield np.eye(10, dtype=np.float32)[answers.astype(int)], np.zeros(len(y)), y

    result = comparing(metric).work()(Predicting(SCORES), Signals())
    assert result.comparison == Comparison(examples=SCORES.examples, candidate=candidate, release=release)
    assert not result.counts


def test_trainer_without_predictions_reports_its_plain_accuracy_in_place_of_the_balanced_one(caplog) -> None:
    result = comparing(Metric.BALANCED_ACCURACY).work()(Scoring(replace(SCORES, score=0.25)), Signals())
    assert result.comparison == Comparison(examples=SCORES.examples, candidate=SCORES.score, release=0.25)
    assert "reports its accuracy in place of the balanced_accuracy" in caplog.text


@pytest.mark.parametrize("metric", [Metric.ACCURACY, Metric.F1])
@pytest.mark.parametrize("lacking", [0, 1])
def test_a_masked_sum_has_the_originals_score_only_if_every_device_measured_it(metric, lacking) -> None:
    query = replace(comparing(metric).plan.plan.analytics, original=True)
    meta = MetaLayout((), analytics=query)
    counts = (4, 0, 4, *[0] * 99)
    comparison = Comparison(examples=4, candidate=1.0, release=0.75, original=0.25)
    full = Contribution(holdout_examples=4, comparison=comparison, counts=counts, release_counts=counts)
    parts = [replace(full, comparison=replace(comparison, original=None))] * lacking
    parts += [replace(full, original_counts=counts)] * (3 - lacking)
    randomness = np.random.default_rng(1).bytes
    total = np.sum([meta.blind_missing_holdout(meta.encode(each), randomness) for each in parts], axis=0)
    meta.clear_blinded_holdout(total)
    summed = meta.decode(total, count=3)
    if metric is Metric.F1:
        assert (summed.release_counts.devices, summed.original_counts is None) == (3, lacking)
    else:
        assert summed.comparison == replace(comparison, examples=12, original=None if lacking else 0.25)
