"""Compare federated metrics with scikit-learn's on the pooled examples."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import pytest
from sklearn import metrics

from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.scoring.measurement import Measurement

AUC_TOLERANCE = 0.002
"""What docs/how-to/metrics.md states for the histograms of scores."""
_SCORES = {
    "precision": metrics.precision_score,
    "recall": metrics.recall_score,
    "f1": metrics.f1_score,
    "iou": metrics.jaccard_score,
}


def held_out(parts: Iterable[tuple[Any, ...]], holdout: float) -> tuple[Any, Any]:
    """Pool the examples that devices with these data hold out."""
    held = [dataset.split(dataset.Dataset(x, y), holdout=holdout, seed=DataConfig().seed)[1] for x, y in parts]
    return np.concatenate([each.x for each in held]), np.concatenate([each.y for each in held])


def assert_equal_to_sklearn(found: Measurement | None, y: Any, probabilities: Any) -> None:
    """Check every metric in a measurement. ``y`` has shape (n,), or (n, classes) if it is multi-label."""
    assert found is not None
    classes, single = np.arange(probabilities.shape[1]), y.ndim == 1
    predicted = probabilities.argmax(axis=1) if single else probabilities > 0.5
    average = "binary" if single and len(classes) == 2 else "macro"
    for name, score in _SCORES.items():
        assert found.values[name] == pytest.approx(score(y, predicted, average=average, zero_division=0), abs=1e-12)
        each = score(y, predicted, labels=classes, average=None, zero_division=0)
        assert [value or 0 for value in found.per_class[name]] == pytest.approx(each, abs=1e-12)
    if found.matrix:
        assert np.array_equal(found.matrix, metrics.confusion_matrix(y, predicted, labels=classes))
        assert found.values["accuracy"] == pytest.approx(metrics.accuracy_score(y, predicted))
    actual = y[:, None] == classes if single else y
    assert list(found.per_class["support"]) == actual.sum(axis=0).tolist()
    if "auc" in found.values:
        present = actual.any(axis=0)
        area = metrics.roc_auc_score(actual[:, present], probabilities[:, present])
        assert found.values["auc"] == pytest.approx(area, abs=AUC_TOLERANCE)
    if "perplexity" in found.values:
        loss = metrics.log_loss(y, probabilities, labels=classes)
        assert found.values["perplexity"] == pytest.approx(np.exp(loss), rel=1e-5)
