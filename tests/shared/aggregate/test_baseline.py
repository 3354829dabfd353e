"""A model's score comes with that of a trivial baseline."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing import pumps
from fleetfed_testing.deployed import imported, perceptron
from fleetfed_testing.small_models import with_output

import fleetfed
from fleetfed.sdk.models import as_run
from fleetfed.shared.aggregate.baseline import baseline_error, lead_over_majority, majority_accuracy
from fleetfed.shared.aggregate.meta import Contribution, MetaLayout
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.card import Input, Task
from fleetfed.shared.model.scoring.counts import Counts, count_predictions, count_query
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.metric import BASELINE_WARNINGS, Metric, Score, baseline_warnings

LAYOUT = MetaLayout((), metric=Metric.ERROR, analytics=AnalyticsQuery(baseline=True))
X = np.random.default_rng(0).normal(size=(3, 200, 3)).astype(np.float32)
DEVICES = [(x, np.sign(x[:, 0]) * 0.5 + 3) for x in X]


@pytest.fixture(scope="module")
def regression():
    built = imported(perceptron(3, 1), objective="regression")
    return fleetfed.Run(model=built.data, card=built.card)


@pytest.fixture(scope="module")
def classifier():
    built = imported(perceptron(3, 2), objective="classification")
    return fleetfed.Run(model=built.data, card=built.card)


def words(examples, baseline):
    return LAYOUT.encode(Contribution(holdout_examples=examples, holdout_score=1.0, holdout_baseline=baseline))


@pytest.mark.parametrize(("ahead", "expected"), [(5, 4.0), (slice(4, 6), 3.0)])
def test_a_forecasters_baseline_repeats_the_last_row(regression, ahead, expected):
    rows = np.arange(120, dtype=np.float32).reshape(10, 6, 2)
    data = Dataset(rows[:, :4], rows[:, ahead])
    card = with_output(replace(regression.card, inputs=(Input(shape=(4, 2)),)), shape=data.y.shape[1:], forecasts=True)
    assert baseline_error(card, data, training=data) == expected


def test_an_inflated_count_does_not_dictate_the_baseline():
    each = [words(10, 1.0), words(10, 2.0), words(10**6, 6.0)]
    assert LAYOUT.decode(LAYOUT.cap_holdout(np.sum(each, axis=0), each)).holdout_baseline == 3


def test_a_device_without_a_baseline_hides_that_of_the_others_but_keeps_the_scores():
    own, silent = words(10, 2.0), words(10, None)
    assert LAYOUT.decode(own + silent).holdout_baseline is None
    total = own + LAYOUT.blind_missing_holdout(silent, np.random.default_rng(0).bytes)
    assert (total[-2:] > 2**46).all()
    LAYOUT.clear_blinded_holdout(total)
    found = LAYOUT.decode(total)
    assert (found.holdout_score, found.holdout_baseline) == (1, None)


@pytest.mark.parametrize(
    ("versions", "error", "warns"),
    [
        ((2, 3, 0, 4, 5, 6), 1, True),
        ((2, 3, 4, 5, 6), 0.9, False),
        ((2, 3, 4, 5), 2, False),
        ((2, 3, 4, 5, 7), 2, False),
    ],
)
def test_each_model_gets_five_rounds_to_beat_the_baseline(versions, error, warns):
    assert bool(baseline_warnings({each: {"error": error, "baseline_error": 1} for each in versions})) == warns


@pytest.mark.long
def test_a_simulation_shows_the_baseline_and_warns_until_the_model_beats_it(regression, capsys):
    with pytest.warns(UserWarning, match="does not beat"):
        run = fleetfed.simulate(regression, DEVICES, 5, validation=DEVICES[0], learning_rate=1e-4)
    y, last = DEVICES[0][1], run.history[-1]
    assert last["baseline_error"] == pytest.approx(np.abs(y - y.mean()).mean())
    assert last["holdout_baseline_error"] == pytest.approx(0.5, abs=0.02)
    assert f"(baseline {last['baseline_error']:.4g})" in capsys.readouterr().out
    comparison = run.compare(progress=False)
    assert comparison.rows["mean"].metrics == {"error": last["baseline_error"]}
    assert "does not beat the mean" in str(comparison)
    assert (
        BASELINE_WARNINGS[Metric.ERROR] not in fleetfed.simulate(regression, DEVICES, 20, learning_rate=0.02).warnings
    )


# The noise is not seeded, so the step may make the model worse.
@pytest.mark.filterwarnings("ignore:round 1", "ignore:the last version is worse")
def test_under_differential_privacy_only_the_validation_set_has_a_baseline(regression):
    privacy = {"mechanism": "coordinator", "noise_multiplier": 1.0, "epsilon": 100}
    (row,) = fleetfed.simulate(regression, DEVICES, 1, validation=DEVICES[0], privacy=privacy).history
    assert "baseline_error" in row
    assert "holdout_baseline_error" not in row


@pytest.mark.parametrize("factor", [1e-7, 1, 1e9])
@pytest.mark.long
def test_a_forecasters_error_is_in_percent_of_the_ranges_whatever_a_channels_unit(tmp_path, capsys, factor):
    description = pumps.describe(tmp_path, "forecaster")
    description.write_text(description.read_text().replace("300", str(300 * factor)))
    start = as_run(description)
    ranges = np.array([300 * factor, 40], np.float32)
    x = np.tile(ranges * np.linspace(0.4, 0.6, 50, dtype=np.float32)[:, None, None], (start.card.input_shape[0], 1))
    y = x[:, -1] + ranges * np.array([0.01, 0.05], np.float32)
    run = fleetfed.simulate(start, [(x, y)] * 3, 2, validation=(x, y))
    first, last = run.history
    assert (last["baseline_error"], last["holdout_baseline_error"]) == pytest.approx((3, 3), rel=1e-4)
    assert last["error"] == pytest.approx(100 * np.abs((run.predict(x) - y) / ranges).mean(), rel=1e-4)
    assert last["holdout_error"] == pytest.approx(first["error"], rel=0.01)
    assert " % of range (baseline 3)" in capsys.readouterr().out
    assert last["holdout_error_in_percent"]


def one_class_each(*, signal):
    """Return four devices with class 0 and one with class 1, whose inputs are smaller by ``signal``."""
    return [(X[0] / 100 + 1 - signal * label, np.full(200, label)) for label in (0, 0, 0, 0, 1)]


def classify(classifier, devices, rounds, **settings):
    return fleetfed.simulate(classifier, devices, rounds, allow_low_score=True, **settings)


@pytest.mark.long
def test_a_classifier_that_always_answers_the_fleets_most_frequent_class_causes_a_warning(classifier, capsys):
    with pytest.warns(UserWarning, match="most frequent class"):
        run = classify(classifier, one_class_each(signal=0), 5)
    assert "held-out accuracy 0.8000 (baseline 0.8000)" in capsys.readouterr().out
    assert "does not beat the most frequent class" in str(run.compare(progress=False))


@pytest.mark.long
def test_a_classifier_that_finds_the_rare_class_causes_no_warning(classifier):
    run = classify(classifier, one_class_each(signal=2), 12)
    assert BASELINE_WARNINGS[Metric.ACCURACY] not in run.warnings


@pytest.mark.parametrize("is_validated", [False, True])
@pytest.mark.long
def test_a_classifier_that_pays_for_the_rare_class_with_false_alarms_causes_no_warning(classifier, is_validated):
    y = (np.arange(200) % 10 == 0).astype(int)
    devices = [(x - 1.5 * y[:, None] * np.array([1, 0, 0], np.float32), y) for x in X]
    validation = devices[0] if is_validated else None
    run = classify(classifier, devices, 12, class_weight="balanced", validation=validation, learning_rate=0.02)
    plain, balanced = Score.of(run.history[-1]), Score.of(run.history[-1], Metric.BALANCED_ACCURACY)
    assert plain is not None
    assert balanced is not None
    assert plain.misses_baseline
    assert balanced.value > 0.6
    assert BASELINE_WARNINGS[Metric.ACCURACY] not in run.warnings
    assert "does not beat" not in str(run.compare(progress=False))


@pytest.mark.long
@pytest.mark.parametrize("settings", [{}, {"metrics": ["recall"]}, {"mode": "plain", "robust": "median"}])
def test_validation_set_and_held_out_examples_each_have_their_own_most_frequent_class(classifier, settings):
    validation = (X[0, :10], np.array([0] * 3 + [1] * 7))
    (row,) = classify(classifier, one_class_each(signal=0), 1, validation=validation, **settings).history
    assert (row["baseline_accuracy"], row["holdout_baseline_accuracy"]) == pytest.approx((0.7, 0.8))


@pytest.mark.parametrize(("accuracy", "misses"), [(0.7, True), (0.8, True), (0.800001, True), (0.801, False)])
def test_an_accuracy_must_beat_the_baseline_by_more_than_a_rounding_error(accuracy, misses):
    assert Score(Metric.ACCURACY, accuracy, baseline=0.8).misses_baseline == misses


@pytest.mark.parametrize(
    ("output", "y", "expected"),
    [
        ({}, [0, 1, 1, 1], 0.75),
        ({"shape": (40,), "classes": 40}, [0, 7, 39, 39], 0.5),
        ({"ignore_class": -1}, [-1, -1, -1, 0, 1], 0.5),
        ({"task": Task.MULTI_LABEL}, [[1, 0], [1, 0], [1, 0], [0, 0]], 0.875),
    ],
)
def test_labels_and_exact_counts_give_the_same_baseline(classifier, output, y, expected):
    card = with_output(classifier.card, **output)
    data = Dataset(X[0, : len(y)], np.array(y))
    assert majority_accuracy(card, data) == expected
    perfect = data.y if card.task is Task.MULTI_LABEL else np.eye(card.classes)[y]
    query = count_query(card, [Metric.RECALL])
    assert query is not None
    counts = Counts(query, count_predictions(query, card, perfect.astype(np.float32), data.x, data.y))
    assert lead_over_majority(counts) == 1 - expected
    assert lead_over_majority(replace(counts, noise=0.1)) is None
