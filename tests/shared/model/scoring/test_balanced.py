"""The balanced accuracy of each kind of classifier, from its answers and from summed counts."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.small_models import small_model, with_output
from sklearn.metrics import recall_score

from fleetfed.shared.model.card import Task
from fleetfed.shared.model.scoring.balanced import tally_targets, total_of
from fleetfed.shared.model.scoring.counts import Counts, class_query, count_predictions
from fleetfed.shared.model.scoring.measurement import measure
from fleetfed.shared.model.scoring.scores import compare_outputs
from fleetfed.shared.wire.metric import Metric

CARD = small_model()[1]
TAGGER = with_output(CARD, task=Task.MULTI_LABEL, shape=(300,), classes=300, probabilities=True)


def scores_of(card, outputs, y):
    """Return the score and its baseline, after checking that both ways to compute them agree."""
    x = np.zeros((len(y), *card.input_shape), np.float32)
    parts = (slice(0, 7), slice(7, None))
    tally = total_of([tally_targets(next(compare_outputs(card, outputs[at], x[at], y[at]))) for at in parts])
    query = class_query(card)
    values = measure(Counts(query, count_predictions(query, card, outputs, x, y))).values
    scores = tally.balanced_accuracy, tally.baseline
    assert (values["balanced_accuracy"], values["baseline_balanced_accuracy"]) == pytest.approx(scores)
    assert card.compared_metric is Metric.BALANCED_ACCURACY
    return scores


@pytest.mark.parametrize("classes", [4, 40])
@pytest.mark.parametrize("cells", [(), (6, 6)])
def test_classes_get_their_mean_recall_without_ignored_labels(cells, classes):
    card = with_output(CARD, shape=(*cells, classes), classes=classes, ignore_class=3)
    rng = np.random.default_rng(1)
    y = rng.choice(4, (80, *cells), p=[0.7, 0.1, 0.1, 0.1])
    outputs = rng.normal(size=(*y.shape, classes)).astype(np.float32) + np.eye(classes, dtype=np.float32)[y]
    expected = recall_score(y[y != 3], outputs.argmax(-1)[y != 3], labels=[0, 1, 2], average="macro")
    assert scores_of(card, outputs, y) == pytest.approx((expected, 1 / 3))


def test_a_tagger_that_ignores_its_input_does_not_beat_its_baseline():
    y = np.eye(300, dtype=np.float32)[:20]
    assert scores_of(TAGGER, 0 * y, y) == pytest.approx((0.5, 0.5))
    assert scores_of(TAGGER, y, y) == pytest.approx((1.0, 0.523), abs=0.001)
    constant = np.broadcast_to(y.max(axis=0), y.shape)
    assert scores_of(TAGGER, constant, y) == pytest.approx((1 - 10 / 300,) * 2)


def test_a_taggers_rare_label_counts_as_much_as_a_frequent_one_and_so_does_a_false_alarm():
    y = np.eye(300, dtype=np.float32)[[0] * 19 + [1]]
    outputs = y * (np.arange(300) == 0)
    assert scores_of(TAGGER, outputs, y)[0] == pytest.approx((1 + 0.5) / 2)
    outputs[:, 270:] = 1
    assert scores_of(TAGGER, outputs, y)[0] == pytest.approx((0.9 + 0.5) / 2)
