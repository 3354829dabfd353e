"""A device compares the files that applications get, and scores the user's original on the same examples."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from ai_edge_litert.schema_py_generated import BuiltinOperator
from fleetfed_testing.deployed import DIGITS_INT8, changed, digits, imported, perceptron, run_as_application
from fleetfed_testing.training_jobs import job, signed
from sklearn.metrics import recall_score

from fleetfed.device.config import DeviceConfig
from fleetfed.device.purposes.jobs import EvaluationJob
from fleetfed.device.training.tflite import TfliteTrainer, measure
from fleetfed.device.training.trainer import Signals
from fleetfed.shared import config
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.wire.analytics import AnalyticsQuery, ComparisonQuery, CountQuery
from fleetfed.shared.wire.messages import EvaluatePurpose
from fleetfed.shared.wire.metric import Metric


@pytest.fixture(scope="module")
def built():
    return imported(DIGITS_INT8.read_bytes())


def trainer_of(directory, x, y):
    np.savez(directory / "data.npz", x=x, y=y)
    table = {"identity": ".", "state": ".", "broker": {"host": "none"}, "data": {"path": "data.npz", "holdout": 0.5}}
    return TfliteTrainer(config.build(DeviceConfig, table, where="test", base=directory))


def held_out(trainer, card):
    holdout = trainer.examples(card)[1]
    return holdout.batch(np.arange(len(holdout)))


def noisy(built, seed):
    return changed(
        built, lambda weights: weights * np.random.default_rng(seed).normal(1, 0.4, weights.size).astype("f4")
    )


def evaluate(directory, trainer, card, files, analytics):
    paths = [directory / f"{number}.tflite" for number in range(len(files))]
    for path, file in zip(paths, files, strict=True):
        path.write_bytes(file)
    purpose = EvaluatePurpose(model_version=2, model_sha256=bytes(32), analytics=analytics)
    plan = signed(replace(job().plan.plan, purpose=purpose))
    work = EvaluationJob(plan=plan, card=card, model=paths[0], release=[*paths, None][1], seed=[1])
    return work.work()(trainer, Signals())


def comparing(metric, **fields):
    return AnalyticsQuery(compare=ComparisonQuery(version=1, sha256=bytes(32), metric=metric), **fields)


@pytest.mark.long
@pytest.mark.parametrize("metric", [Metric.BALANCED_ACCURACY, Metric.F1])
def test_all_three_scores_are_those_of_a_plain_runtime(tmp_path, built, metric):
    trainer, card = trainer_of(tmp_path, *digits(0, 600, shift=1)), built.card
    files = noisy(built, 1), noisy(built, 2)
    query = comparing(metric, original=True, counts=CountQuery(classes=10) if metric is Metric.F1 else None)
    result = evaluate(tmp_path, trainer, card, files, query)

    x, y = held_out(trainer, card)
    ordinary = (*(write_back(file, card).data for file in files), DIGITS_INT8.read_bytes())
    answers = [run_as_application(file, x).argmax(1) for file in ordinary]
    assert result.holdout_score == pytest.approx(np.mean(answers[0] == y))
    if metric is Metric.F1:
        matrices = [
            np.reshape(each[2:], (10, 10)) for each in (result.counts, result.release_counts, result.original_counts)
        ]
        assert [each.trace() for each in matrices] == [np.sum(each == y) for each in answers]
    else:
        scores = result.comparison.candidate, result.comparison.release, result.comparison.original
        assert scores == pytest.approx([recall_score(y, each, average="macro") for each in answers])


@pytest.mark.long
def test_the_original_is_scored_only_on_request(tmp_path, built):
    trainer = trainer_of(tmp_path, *digits(0, 60))
    result = evaluate(tmp_path, trainer, built.card, [built.data] * 2, comparing(Metric.BALANCED_ACCURACY))
    assert (result.comparison.candidate, result.comparison.original) == (result.comparison.release, None)


def test_trainable_files_are_compared_if_one_cannot_be_written_back(tmp_path, built):
    trainer, files = trainer_of(tmp_path, *digits(0, 60)), (changed(built, lambda each: each * -1e6), built.data)
    comparison = evaluate(tmp_path, trainer, built.card, files, comparing(Metric.ACCURACY, original=True)).comparison
    assert (comparison.candidate < comparison.release, comparison.original) == (True, None)


def test_a_silent_tagger_scores_its_baseline_in_a_round_and_in_the_release_check(tmp_path):
    tagger = imported(perceptron(8, 50, ending=BuiltinOperator.LOGISTIC))
    silent = changed(tagger, lambda weights: -np.abs(weights) - 1)
    x = np.random.default_rng(1).random((100, 8), np.float32)
    trainer = trainer_of(tmp_path, x, np.eye(50, dtype=np.float32)[np.arange(100) % 50])
    result = evaluate(tmp_path, trainer, tagger.card, [silent], AnalyticsQuery(chance=True))
    assert (result.holdout_score, result.comparison.candidate, result.comparison.release) == pytest.approx(
        (0.98, 0.5, 0.5)
    )
    scores = measure(silent, tagger.card, trainer.examples(tagger.card)[1], threads=1, interrupted=bool)
    assert scores.mean() == pytest.approx(0.5)


@pytest.mark.long
def test_each_file_runs_once_on_the_same_examples(tmp_path, built, monkeypatch):
    x, y = digits(0, 120, shift=1)
    trainer, card = trainer_of(tmp_path, x, y), built.card
    files = [noisy(built, seed) for seed in range(3)]
    unaided = measure(files[2], card, trainer.examples(card)[1], threads=1, interrupted=bool)
    examples, infer = [], OrdinaryModel.infer
    monkeypatch.setattr(OrdinaryModel, "infer", lambda self, x, **_: examples.append(len(x)) or infer(self, x))
    query = comparing(Metric.BALANCED_ACCURACY, original=True)

    first = evaluate(tmp_path, trainer, card, [files[1], files[0]], query).comparison
    second = evaluate(tmp_path, trainer, card, [files[2], files[1]], query).comparison
    assert (second.release, second.original) == (first.candidate, first.original)
    assert sum(examples) == 4 * first.examples

    examples.clear()
    assert np.array_equal(measure(files[2], card, trainer.examples(card)[1], threads=1, interrupted=bool), unaided)
    assert sum(examples) < 10, "only the trial on random inputs runs"

    trainer_of(tmp_path, x[:100], (y[:100] + 1) % 10)
    assert evaluate(tmp_path, trainer, card, [files[2], files[1]], query).comparison.original < first.original / 2
