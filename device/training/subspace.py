"""Subspace training for plans that project updates, so that the projection loses nothing.

The weights are ``base + S z``, where S has the signs of the plan's bases, and the optimizer changes z. A step costs the
model's gradient, two small products, and optimizer state of the size of z. The optimizers are those of the model file's
own training graph (`fleetfed.shared.model.optimizers`), with two exceptions: there is no weight decay, which would
leave the subspace, and no state is kept, since every round has another subspace.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.aggregate.projection import Subspace
from fleetfed.shared.model.interpreter import Model
from fleetfed.shared.model.optimizers import Adam, Optimizer, step_constants
from fleetfed.shared.wire.projection import Projection

Floats = NDArray[np.float32]


class SubspaceTraining:
    """Trains a model within the subspace of a projection, from its current weights.

    Args:
        model: the model to train; nothing else may change its weights meanwhile.
        projection: the plan's projection, checked against the model card.
        optimizer: the optimizer and its settings.
    """

    def __init__(self, model: Model, projection: Projection, optimizer: Optimizer) -> None:
        self._model = model
        self._optimizer = optimizer
        self._base = model.get_weights()
        # Adam changes every element of z by about its rate. With normalized rows the weights change by about the same,
        # as if they were trained directly. SGD would diverge with that: it needs normalized columns, which make its
        # steps those of the projected gradient.
        self._subspace = Subspace(
            projection, tuple(slot.size for slot in model.card.tensors), by_rows=isinstance(optimizer, Adam)
        )
        self._z = np.zeros(projection.dimension, dtype=np.float32)
        self._first = np.zeros_like(self._z)
        self._second = np.zeros_like(self._z) if isinstance(optimizer, Adam) else None
        self._steps = 0

    def step(self, x: Floats, y: NDArray[np.integer[Any]]) -> float:
        """Take one step on at most a batch of examples; return their mean loss before it."""
        weights = np.zeros(self._model.card.batch, dtype=np.float32)
        weights[: len(y)] = 1.0
        if len(y) < len(weights):
            # The batch is padded with examples of weight 0, which have no effect.
            chosen = np.minimum(np.arange(len(weights)), len(y) - 1)
            x, y = x[chosen], y[chosen]
        optimizer = self._optimizer
        loss, gradient = self._model.gradients(
            x, y, weights, optimizer=replace(optimizer, noise=optimizer.noise + self._steps)
        )
        if optimizer.proximal and self._steps:
            gradient += np.float32(optimizer.proximal) * self._subspace.expand(self._z)
        if optimizer.clip_norm:
            for part in self._model.card.table.splits():
                gradient[part] *= min(1.0, optimizer.clip_norm / max(float(np.linalg.norm(gradient[part])), 1e-30))
        # A model that diverges overflows here; the caller checks loss and weights.
        with np.errstate(over="ignore", invalid="ignore"):
            self._move(self._subspace.project(gradient))
            del gradient
            self._model.set_weights(self.get_weights())
        return loss

    def get_weights(self) -> Floats:
        """Return the current weights, float32 of shape (parameters,)."""
        weights = self._subspace.expand(self._z).astype(np.float32, copy=False)
        weights += self._base
        return weights

    def _move(self, gradient: Any) -> None:
        number = step_constants(self._optimizer, self._steps)
        self._steps += 1
        self._first *= number["keep"]
        self._first += number["take"] * gradient
        move = number["rate"] * self._first + number["fresh"] * gradient
        if self._second is not None:
            self._second *= number["keep2"]
            self._second += number["take2"] * np.square(gradient)
            move /= np.sqrt(self._second) + number["floor"]
        self._z -= move
