"""Metrics from the summed words of several devices are scikit-learn's on the pooled predictions."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.pooled_metrics import assert_equal_to_sklearn
from fleetfed_testing.small_models import small_model, with_output
from sklearn.metrics import roc_auc_score

from fleetfed.shared.aggregate.counts import decode_counts, encode_counts
from fleetfed.shared.model.card import ModelCard, Padding, Task
from fleetfed.shared.model.scoring.counts import Counts, count_predictions, count_query, countable
from fleetfed.shared.model.scoring.measurement import Measurement, measure
from fleetfed.shared.wire.analytics import CountQuery

CARD = small_model()[1]
N = 3000


def federated(card: ModelCard, outputs: Any, y: Any, x: Any = None) -> Measurement:
    query = count_query(card, countable(card.output))
    assert query is not None
    x = np.ones((len(y), 12)) if x is None else x
    parts = np.split(np.arange(len(y)), [len(y) // 50, len(y) // 5, len(y) // 2])
    words = [encode_counts(query, count_predictions(query, card, outputs[at], x[at], y[at]).tolist()) for at in parts]
    counts = decode_counts(query, np.sum(words, axis=0).tolist(), count=4)
    assert counts is not None
    return measure(counts)


def scored(classes: int, *shape: int, margin: float = 1.5) -> tuple[Any, Any, Any]:
    """Return labels of unequal frequency, a mediocre model's logits, and their probabilities."""
    rng = np.random.default_rng(classes)
    shares = np.geomspace(10, 1, classes)
    y = rng.choice(classes, shape, p=shares / shares.sum())
    logits = rng.normal(size=(*shape, classes)) + margin * np.eye(classes)[y]
    return y, logits, np.exp(logits) / np.exp(logits).sum(axis=-1, keepdims=True)


@pytest.mark.parametrize("probabilities", [False, True])
@pytest.mark.parametrize("classes", [2, 3, 10, 32, 40])
@pytest.mark.long
def test_multiclass_metrics_match_scikit_learn(classes: int, probabilities: bool) -> None:
    y, logits, chances = scored(classes, N)
    card = with_output(CARD, shape=(classes,), classes=classes, probabilities=probabilities)
    found = federated(card, chances if probabilities else logits, y)
    assert {"auc", "perplexity"} <= found.values.keys()
    assert bool(found.matrix) == (classes <= 32)
    assert_equal_to_sklearn(found, y, chances)


@pytest.mark.parametrize("classes", [10, 32])
def test_auc_of_nearly_untrained_model_is_close_to_scikit_learn(classes: int) -> None:
    y, logits, _ = scored(classes, N)
    found = federated(with_output(CARD, shape=(classes,), classes=classes), logits / 10, y)
    chances = np.exp(logits / 10) / np.exp(logits / 10).sum(axis=1, keepdims=True)
    assert found.values["auc"] == pytest.approx(roc_auc_score(y, chances, multi_class="ovr"), abs=0.01)


@pytest.mark.long_cases
@pytest.mark.parametrize("confidence", [0.3, 1, 3])
def test_a_single_sigmoid_is_scored_by_its_positive_class(confidence: float) -> None:
    y, logits, _ = scored(2, N)
    logit = confidence * (logits[:, 1:] - logits[:, :1] - 1)
    chance = 1 / (1 + np.exp(-logit))
    found = federated(with_output(CARD, shape=(1,), classes=2), logit, y)
    assert found.values["recall"] == found.per_class["recall"][1]
    found.values.pop("perplexity")
    assert_equal_to_sklearn(found, y, np.hstack([1 - chance, chance]))


@pytest.mark.parametrize("labels", [2, 6])
def test_multi_label_metrics_match_scikit_learn(labels: int) -> None:
    rng = np.random.default_rng(0)
    y = rng.random((N, labels)) < 0.2
    logits = rng.normal(size=y.shape) + 2 * y - 1
    card = with_output(CARD, shape=(labels,), classes=labels, task=Task.MULTI_LABEL)
    assert_equal_to_sklearn(federated(card, logits, y.astype("f4")), y, 1 / (1 + np.exp(-logits)))


def test_segmentation_metrics_exclude_pixels_of_the_ignored_class() -> None:
    y, logits, chances = scored(3, 100, 6, 6)
    y[:, 0] = 255
    found = federated(with_output(CARD, shape=(6, 6, 3), classes=3, ignore_class=255), logits, y)
    assert_equal_to_sklearn(found, y[y != 255], chances[y != 255])


def test_padding_does_not_count_in_the_perplexity_of_a_large_vocabulary() -> None:
    y, logits, chances = scored(500, 100, 12)
    x = np.arange(12) < np.arange(100)[:, None] % 12
    found = federated(with_output(CARD, shape=(12, 500), classes=500, padding=Padding()), logits, y, x)
    expected = np.exp(-np.log(np.take_along_axis(chances, y[..., None], -1)[x]).mean())
    assert found.values == pytest.approx({"perplexity": expected})


def test_undefined_metrics_are_omitted() -> None:
    card = with_output(CARD, shape=(1,), classes=2, probabilities=True)
    found = federated(card, np.full((100, 1), 0.1), np.zeros(100, int))
    assert found.values.keys() == {"accuracy", "balanced_accuracy", "baseline_balanced_accuracy", "perplexity"}
    assert found.by_class(["walk", "fall"])["fall"] == {"support": 0} | dict.fromkeys(
        found.per_class.keys() - {"support"}
    )


def test_non_finite_model_output_raises_value_error() -> None:
    with pytest.raises(ValueError, match="not finite"):
        federated(CARD, np.full((100, 5), np.nan), np.zeros(100, int))


@pytest.mark.parametrize("seed", range(20))
def test_pure_noise_counts_yield_in_range_metrics_and_high_noise_estimate(seed: int) -> None:
    query = CountQuery(classes=2 + seed % 3, multi_label=seed > 10, bins=8, log_loss=True)
    found = measure(Counts(query, np.random.default_rng(seed).normal(0, 100, query.size), 5, noise=100.0))
    assert 1 <= found.values.pop("perplexity", 1) < 1.1e7
    assert all(0 <= value <= 1 for value in found.values.values())
    assert found.noise > 0.3
