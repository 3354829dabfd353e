"""Let a trained classifier fit a device's few examples in one round, without unlearning the classes that it lacks.

The device measures its learning rate in the logits, because the right rate differs thirtyfold between models. The
constants were chosen on the files of `bench.learning.few_rounds`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import numpy as np

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.attachments import DISTILLATION_TEMPERATURE
from fleetfed.shared.model.card import Output
from fleetfed.shared.model.optimizers import Optimizer
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.scoring.scores import logits_of
from fleetfed.shared.wire.messages import MAX_MEASURED_LEARNING_RATE

_LOGIT_CHANGE_PER_STEP: Final = 0.4
_PROBING_RATE: Final = 1e-5
_WARM_UP_FRACTION: Final = 0.1
_OFFSET_AT_FULL_COVERAGE: Final = 8.0
_MIN_BLEND_WEIGHT: Final = 0.4
_BLEND_WEIGHT_FOR_MISSING_CLASSES: Final = 3.0
_BLEND_WEIGHT_AS_A_MISSING_CLASS: Final = 1.2
_SMALLEST_OFFSET: Final = 1e-6
"""An offset of 0 would ask for the plain loss."""


class Pace:
    """What a device's classes mean for one training.

    Args:
        output: the model's output.
        labels: the labels of the examples that count in the loss.

    Attributes:
        offsets: what the loss adds to the logits of these examples; see `ORIGINAL_LOGITS_INPUT`.
        coverage: the share of the classes that the device has, among as many as it could have.
    """

    def __init__(self, output: Output, labels: Array) -> None:
        self._output = output
        is_present = np.isin(np.arange(output.classes), labels)
        self._is_missing = ~is_present
        self.coverage = int(is_present.sum()) / min(output.classes, len(labels)) if len(labels) else 1.0
        # The offset keeps the labels from lowering the logits of missing classes. If a device has nearly all classes,
        # those that it lacks are rare, and need a larger one.
        offsets = _OFFSET_AT_FULL_COVERAGE * self.coverage * is_present
        self.offsets = ((np.diff(offsets) if output.is_binary else offsets) + _SMALLEST_OFFSET).astype(np.float32)

    def blend_weights(self, logits: Array) -> Array:
        """Return the sample weights of blends, by the first weights' logits for them.

        They rise steeply with the missing classes, because a high weight would slow a fleet that has them all.
        """
        weight = _MIN_BLEND_WEIGHT + _BLEND_WEIGHT_FOR_MISSING_CLASSES * self._is_missing.mean() ** 2
        as_missing = _softmax(_by_class(self._output, logits))[:, self._is_missing].sum(axis=1)
        return np.asarray(weight + _BLEND_WEIGHT_AS_A_MISSING_CLASS * as_missing, np.float32)


def measure_rate(model: Model, optimizer: Optimizer, x: Array, y: Array, w: Array | None) -> float:
    """Return the rate at which a first step changes a batch's logits by a fixed rms. This resets the optimizer."""
    output = model.card.output
    weights = model.get_weights()
    # One example at a time, because the interpreter keeps the memory of the largest batch.
    before = _by_class(output, logits_of(output, model.infer(x, chunk=1)))
    model.train_epoch(x, y, optimizer=replace(optimizer, lr=_PROBING_RATE), order=np.arange(len(y)), w=w)
    slopes = (_by_class(output, logits_of(output, model.infer(x, chunk=1))) - before) / _PROBING_RATE
    model.set_weights(weights)
    # Weight each class by its softened probability, so that unlikely classes count for little.
    shares = _softmax(before / DISTILLATION_TEMPERATURE)
    slopes -= (shares * slopes).sum(axis=1, keepdims=True)
    slope = float(np.sqrt((shares * slopes**2).sum(axis=1).mean()))
    return _LOGIT_CHANGE_PER_STEP / max(slope, _LOGIT_CHANGE_PER_STEP / MAX_MEASURED_LEARNING_RATE)


def rate_factors(steps: int) -> Array:
    """Return each step's factor of the rate: a short warm-up, and a decay that takes the batches' noise out."""
    step = np.arange(steps)
    return np.asarray(np.minimum((step + 1) / (_WARM_UP_FRACTION * steps + 1), 1) * (1 - step / steps))


def _by_class(output: Output, logits: Array) -> Array:
    """Return logits of shape (n, classes). A sigmoid's only logit is that of its second class."""
    logits = logits.astype(np.float64)
    return np.hstack([np.zeros_like(logits), logits]) if output.is_binary else logits


def _softmax(logits: Array) -> Array:
    shares = np.exp(logits - logits.max(axis=1, keepdims=True))
    return np.asarray(shares / shares.sum(axis=1, keepdims=True))
