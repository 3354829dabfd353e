"""Make the measurements that a plan's `AnalyticsQuery` asks for: counts, baseline and data profile.

A measurement that fails is left out. `contribution.check_contribution` decides whether the device then declines.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.device.training.trainer import (
    ExampleSource,
    PredictingTrainer,
    Trainer,
    TrainingCancelledError,
    TrainingTask,
)
from fleetfed.shared.aggregate.baseline import baseline_error, has_baseline
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.arrays import Array, part_of
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.scoring.balanced import Tally, tally_batch
from fleetfed.shared.model.scoring.counts import count_predictions
from fleetfed.shared.model.table import FLOAT32
from fleetfed.shared.wire.analytics import AnalyticsQuery, CountQuery

_log = logging.getLogger(__name__)

_MAX_PROFILED_EXAMPLES: Final = 1000
"""Only the latest examples are profiled, because in a growing file the old ones would hide a change."""
_INPUT_SAMPLE_BYTES: Final = 1 << 20
"""The inputs' statistics are estimated from a sample of this size, but from at least `_MIN_SAMPLED_EXAMPLES` examples.
"""
_MIN_SAMPLED_EXAMPLES: Final = 64


def count_holdout(trainer: Trainer, task: TrainingTask, query: CountQuery) -> tuple[float, ...]:
    """Return the counts of the plan's model's predictions on the held-out examples; empty if there are none.

    Raises:
        TrainingCancelledError: ``task.cancelled`` returned true.
    """
    total = _sum_over_holdout(trainer, task, partial(count_predictions, query, task.card))
    return tuple(total.tolist()) if total is not None and total[0] else ()


def tally_holdout(trainer: Trainer, task: TrainingTask) -> Tally | None:
    """Return a classifier's tally on the held-out examples, or None if there is none. Raises as `count_holdout`."""
    total = _sum_over_holdout(trainer, task, lambda *batch: np.array(tally_batch(task.card, *batch)))
    return Tally(*total) if total is not None and total.any() else None


def _sum_over_holdout(trainer: Trainer, task: TrainingTask, count: Callable[..., Array]) -> Array | None:
    if not isinstance(trainer, PredictingTrainer):
        _log.warning("there are no counts for metrics: %s has no predict_holdout()", type(trainer).__name__)
        return None
    total = None
    try:
        for batch in trainer.predict_holdout(task):
            if task.cancelled():
                raise TrainingCancelledError
            total = count(*batch) if total is None else total + count(*batch)
    except TrainingCancelledError:
        raise
    # The user's own trainer may raise anything.
    except Exception:  # noqa: BLE001
        _log.exception("counting the predictions for metrics failed")
        return None
    return total


def measure_baseline(trainer: Trainer, card: ModelCard) -> float | None:
    """Return the error of a regression's trivial baseline on the held-out examples, or None."""
    if not (has_baseline(card) and isinstance(trainer, ExampleSource)):
        return None
    try:
        parts = trainer.examples(card)
        if parts is None or not len(parts[1]):
            return None
        training, holdout = parts
        error = baseline_error(card, holdout, training=training)
    # The user's own trainer may raise anything, or return anything.
    except Exception:  # noqa: BLE001
        _log.exception("measuring the baseline failed")
        return None
    return error if np.isfinite(error) else None


def profile_data(trainer: Trainer, card: ModelCard, analytics: AnalyticsQuery) -> tuple[float, ...]:
    """Return the data profile of the latest training examples, in the order of `AnalyticsQuery.features`."""
    try:
        parts = trainer.examples(card) if isinstance(trainer, ExampleSource) else None
        profile = np.empty(0) if parts is None or not len(parts[0]) else _profile(parts[0], card, analytics)
    # The user's own trainer may raise anything, or return anything.
    except Exception:  # noqa: BLE001
        _log.exception("profiling the data failed")
        return ()
    return tuple(profile.tolist()) if len(profile) == analytics.features and np.isfinite(profile).all() else ()


def _profile(data: Dataset, card: ModelCard, analytics: AnalyticsQuery) -> NDArray[np.float64]:
    latest = np.arange(max(len(data) - _MAX_PROFILED_EXAMPLES, 0), len(data))
    shares = _class_shares(data.take(latest).y, card, analytics.classes) if analytics.classes else np.empty(0)
    if not analytics.channels:
        return shares
    stride = max(1, len(latest) // max(_MIN_SAMPLED_EXAMPLES, _INPUT_SAMPLE_BYTES // data.take(latest[:1]).x.nbytes))
    # One example at a time is converted, since a device has little memory.
    moments = np.array(
        [_moments(data.batch(index[None])[0], card)[:, : analytics.channels] for index in latest[::stride]]
    )
    means = moments[:, 0]
    variances = moments[:, 1]
    return np.concatenate([shares, means.mean(axis=0), np.sqrt(variances.mean(axis=0) + means.var(axis=0))])


def _class_shares(y: Array, card: ModelCard, bins: int) -> NDArray[np.float64]:
    y = part_of(y, card.output.name)
    labels = np.nonzero(y)[-1] if card.task is Task.MULTI_LABEL else y[y != card.output.ignore_class]
    return np.bincount(labels % bins, minlength=bins) / max(labels.size, 1)


def _moments(x: Array, card: ModelCard) -> NDArray[np.float64]:
    """Return mean and variance of each channel of one example, shape (2, channels)."""
    inputs = (x[spec.name] if x.dtype.names else x for spec in card.inputs if spec.dtype == FLOAT32)
    columns = (part.reshape(-1, part.shape[-1]).astype(np.float64) for part in inputs)
    return np.hstack([np.stack([part.mean(axis=0), part.var(axis=0)]) for part in columns])
