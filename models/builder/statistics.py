"""Batch normalization in a fleet: a runtime flag selects batch statistics or frozen ones at each step.

If sensors differ, averaged moving statistics fit no device. So a plan updates them in the first rounds and then freezes
them. From then on, training and inference see the same model.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import keras

from fleetfed.models.builder.layers import layers_of
from fleetfed.shared.model.optimizers import MOVING_STATISTIC_MOMENTUM

Tensor = Any


@contextlib.contextmanager
def switchable_statistics(live: Tensor) -> Iterator[None]:
    """Let batch normalization take the batch's statistics where ``live`` is 1, and the moving ones where it is 0."""
    layer = keras.layers.BatchNormalization
    original = layer._moments

    def moments(self: Any, inputs: Tensor, mask: Tensor | None) -> tuple[Tensor, ...]:
        moving = self.moving_mean, self.moving_variance
        batch = original(self, inputs, mask)
        # Not `old + live * (new - old)`: after training on raw units, `old` is so large that float32 would lose `new`.
        return tuple(old * (1 - live) + new * live for old, new in zip(moving, batch, strict=True))

    layer._moments = moments
    try:
        yield
    finally:
        layer._moments = original


@contextlib.contextmanager
def with_device_momentum(model: keras.Model) -> Iterator[None]:
    """Give moving statistics the momentum that devices assume (`MOVING_STATISTIC_MOMENTUM`) during a build."""
    layers = [candidate for candidate in layers_of(model) if isinstance(candidate, keras.layers.BatchNormalization)]
    original = [layer.momentum for layer in layers]
    for layer in layers:
        layer.momentum = MOVING_STATISTIC_MOMENTUM
    try:
        yield
    finally:
        for layer, momentum in zip(layers, original, strict=True):
            layer.momentum = momentum


def has_moving_statistics(model: keras.Model) -> bool:
    """Return whether a model may have moving statistics that training updates."""
    return any(isinstance(layer, keras.layers.BatchNormalization) and layer.trainable for layer in layers_of(model))
