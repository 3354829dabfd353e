"""A regression's error comes with that of a trivial baseline."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.deployed import imported, perceptron
from fleetfed_testing.small_models import with_output

import fleetfed
from fleetfed.shared.aggregate.baseline import baseline_error
from fleetfed.shared.aggregate.meta import Contribution, MetaLayout
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.card import Input
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.metric import BASELINE_WARNING, Metric, baseline_warnings

LAYOUT = MetaLayout((), metric=Metric.ERROR, analytics=AnalyticsQuery(baseline=True))
X = np.random.default_rng(0).normal(size=(3, 200, 3)).astype(np.float32)
DEVICES = [(x, np.sign(x[:, 0]) * 0.5 + 3) for x in X]


@pytest.fixture(scope="module")
def regression():
    built = imported(perceptron(3, 1), task="regression")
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
    assert LAYOUT.decode(LAYOUT.level_holdout(np.sum(each, axis=0), each)).holdout_baseline == 3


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
    assert BASELINE_WARNING not in fleetfed.simulate(regression, DEVICES, 20, learning_rate=0.02).warnings


@pytest.mark.filterwarnings("ignore:round 1")
def test_under_differential_privacy_only_the_validation_set_has_a_baseline(regression):
    privacy = {"mechanism": "coordinator", "noise_multiplier": 1.0, "epsilon": 100}
    (row,) = fleetfed.simulate(regression, DEVICES, 1, validation=DEVICES[0], privacy=privacy).history
    assert "baseline_error" in row
    assert "holdout_baseline_error" not in row
