"""Float32 FedAvg in plain Keras: a control that imports nothing from FleetFed.

Source: McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data", algorithm 1.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from bench.support.fedavg import Array, Examples


class KerasFedAvg:
    """Trains a compiled model in place. A device starts each round with a new optimizer state.

    Args:
        model: The model, with its initial weights.
        devices: Each device's training examples.
        batch_size, epochs: As for ``fit``.
        balanced: Whether each device weights its classes as scikit-learn's ``balanced`` does.
        seed: The seed of the examples' order.
    """

    def __init__(
        self, model: Any, devices: Sequence[Examples], *, batch_size: int, epochs: int, balanced: bool, seed: int
    ) -> None:
        self._model = model
        self._devices = devices
        self._batch_size = batch_size
        self._epochs = epochs
        self._balanced = balanced
        self._rng = np.random.default_rng(seed)
        model.optimizer.build(model.trainable_variables)
        self._initial_state = [variable.numpy() for variable in model.optimizer.variables]
        # One graph serves all devices. `fit` would spend more time on its setup than on their few batches.
        signature = [tf.TensorSpec((None, *array.shape[1:]), array.dtype) for array in devices[0]]
        self._run_epoch = tf.function(self._epoch, input_signature=[*signature, tf.TensorSpec((None,))])

    def run_round(self) -> None:
        """Train on every device, and move the model by the mean update, weighted by examples."""
        start = self._model.get_weights()
        mean = [np.zeros_like(tensor) for tensor in start]
        examples = sum(len(x) for x, _ in self._devices)
        for x, y in self._devices:
            self._model.set_weights(start)
            self._train(x, y)
            for total, before, after in zip(mean, start, self._model.get_weights(), strict=True):
                total += (after - before) * (len(x) / examples)
        self._model.set_weights([before + update for before, update in zip(start, mean, strict=True)])

    def _train(self, x: Array, y: Array) -> None:
        for variable, value in zip(self._model.optimizer.variables, self._initial_state, strict=True):
            variable.assign(value)
        weights = np.ones(len(x), np.float32)
        if self._balanced:
            counts = np.bincount(y)
            weights[:] = len(y) / (np.count_nonzero(counts) * counts[y])
        for _ in range(self._epochs):
            order = self._rng.permutation(len(x))
            self._run_epoch(x[order], y[order], weights[order])

    def _epoch(self, x: Any, y: Any, weights: Any) -> None:
        model = self._model
        for start in tf.range(0, tf.shape(x)[0], self._batch_size):
            end = start + self._batch_size
            with tf.GradientTape() as tape:
                outputs = model(x[start:end], training=True)
                loss = model.compute_loss(
                    y=y[start:end], y_pred=outputs, sample_weight=weights[start:end] if self._balanced else None
                )
            model.optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)
