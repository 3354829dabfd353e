"""What every kind of model must do with blends: the task of a fleet that lacks classes, and the rehearsal's loss."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import fleetfed
from fleetfed.shared.model.arrays import join
from fleetfed.shared.model.attachments import DISTILLATION_TEMPERATURE, IS_REHEARSED_INPUT, ORIGINAL_LOGITS_INPUT
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed_testing.deployed import digits


def rows(start: int, stop: int, shift: int = 0) -> tuple[Any, Any]:
    """Like `digits`, with 64 columns."""
    x, y = digits(start, stop, shift)
    return x.reshape(-1, 64), y


def check_unseen_digits_are_kept(start: fleetfed.Run, **settings: Any) -> None:
    """Train a model of `rows` on three shifted digits, with its blends and without."""
    (x, y), (clean, labels), (shifted, _) = rows(600, 1400, 1), rows(1400, 1797), rows(1400, 1797, 1)
    seen, is_seen = np.flatnonzero(np.isin(y, (1, 4, 8))), np.isin(labels, (1, 4, 8))
    devices = [(x[seen[half::2]], y[seen[half::2]]) for half in (0, 1)]

    def accuracies(run: fleetfed.Run) -> tuple[float, ...]:
        parts = ((shifted, is_seen), (clean, ~is_seen))
        return tuple(float(np.mean(run.predict(inputs[mask]).argmax(1) == labels[mask])) for inputs, mask in parts)

    own_before, others_before = accuracies(start)
    (own, others), (_, others_without) = (
        accuracies(fleetfed.simulate(run, devices, 10, workers=1, progress=False, allow_low_score=True, **settings))
        for run in (start, replace(start, card=replace(start.card, blends=None)))
    )
    assert own > own_before + 0.05, (own_before, own)
    assert others > max(others_before - 0.1, others_without + 0.15), (others_before, others, others_without)


def check_rehearsal_loss(model: Model, bias: Callable[[Any], Any]) -> None:
    """Compare a step's gradient and loss with NumPy. ``bias`` picks the last layer's bias from a flat vector."""
    card, rng = model.card, np.random.default_rng(1)
    output = card.output
    x = rng.normal(size=(card.batch, *card.input_shape)).astype(np.float32)
    y = np.ones((card.batch, *(output.target_shape or ())), output.target_dtype)
    original = rng.normal(0, 3, (card.batch, *output.shape)).astype(np.float32)
    is_rehearsed = np.arange(card.batch) >= card.batch - 3
    original[~is_rehearsed] = 0
    w = np.where(is_rehearsed, 2.5, 1).astype(np.float32)
    own_loss, own_gradient = model.gradients(x, y, w * ~is_rehearsed)
    targets = join({output.name: y, ORIGINAL_LOGITS_INPUT: original, IS_REHEARSED_INPUT: is_rehearsed})
    loss, gradient = model.gradients(x, targets, w)

    logits = scores = model.infer(x).astype(np.float64)
    if output.probabilities:
        logits = np.log(scores / (1 - scores) if output.is_binary else scores)

    def softened(values: Any) -> Any:
        odds = np.exp(values[is_rehearsed] / DISTILLATION_TEMPERATURE)
        return odds / (1 + odds) / output.shape[-1] if output.is_binary else odds / odds.sum(-1, keepdims=True)

    differences = (softened(logits) - softened(original)).reshape(3, -1, output.shape[-1]).mean(1)
    distilled = 2.5 * DISTILLATION_TEMPERATURE * differences.sum(0)
    assert loss == pytest.approx(own_loss, rel=1e-4)
    expected = (bias(own_gradient) * (card.batch - 3) + distilled) / card.batch
    assert bias(gradient) == pytest.approx(expected, abs=1e-4)
