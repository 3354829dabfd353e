"""Float32 FedAvg and a dense network in NumPy: a control that imports nothing from FleetFed.

Source: McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data", algorithm 1.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
Weights = dict[str, Array]
Examples = tuple[Array, Array]


def fedavg(weights: Weights, fit: Fit, devices: Sequence[Examples], rounds: int) -> Weights:
    """Return the weights after rounds in which every device trains, and counts by its number of examples."""
    sizes = [len(x) for x, _ in devices]
    for number in range(1, rounds + 1):
        trained = [fit(weights, examples, seed=(number, index)) for index, examples in enumerate(devices)]
        weights = {name: np.average([each[name] for each in trained], 0, sizes).astype(np.float32) for name in weights}
    return weights


def network(rng: np.random.Generator, *sizes: int) -> Weights:
    """Return the weights of a ReLU network with these layer sizes, initialized as Keras does."""
    weights: Weights = {}
    for layer, (inputs, units) in enumerate(pairwise(sizes)):
        limit = np.sqrt(6 / (inputs + units))
        weights[f"{layer}.kernel"] = rng.uniform(-limit, limit, (inputs, units)).astype(np.float32)
        weights[f"{layer}.bias"] = np.zeros(units, np.float32)
    return weights


def activations(weights: Weights, x: Array) -> list[Array]:
    """Return the input of each layer, and then the output, each of shape (examples, units)."""
    found, layers = [x], len(weights) // 2
    for layer in range(layers):
        z = found[-1] @ weights[f"{layer}.kernel"] + weights[f"{layer}.bias"]
        found.append(np.maximum(z, 0) if layer < layers - 1 else z)
    return found


def _gradients(weights: Weights, x: Array, y: Array) -> Weights:
    """Differentiate the cross-entropy for integer targets, and otherwise the mean squared error."""
    *inputs, output = activations(weights, x)
    if y.dtype.kind == "i":
        error = np.exp(output - output.max(axis=1, keepdims=True))
        error /= error.sum(axis=1, keepdims=True)
        error[np.arange(len(y)), y] -= 1
        error /= len(y)
    else:
        error = 2 * (output - y) / y.size
    found: Weights = {}
    for layer, given in reversed(list(enumerate(inputs))):
        found |= {f"{layer}.bias": error.sum(axis=0), f"{layer}.kernel": given.T @ error}
        if layer:
            error = error @ weights[f"{layer}.kernel"].T * (given > 0)
    return found


@dataclass(frozen=True)
class Fit:
    """One local epoch of SGD with momentum 0.9, or of Adam."""

    rate: float
    adam: bool = False
    batch: int = 16

    def __call__(self, weights: Weights, examples: Examples, *, seed: Sequence[int] = (0,)) -> Weights:
        """Return a trained copy of the weights. The seed decides the order of the examples."""
        (x, y), weights = examples, {name: each.copy() for name, each in weights.items()}
        first, second = ({name: np.zeros_like(each) for name, each in weights.items()} for _ in range(2))
        order = np.random.default_rng(seed).permutation(len(x))
        for step, rows in enumerate(np.split(order, range(self.batch, len(x), self.batch)), start=1):
            for name, gradient in _gradients(weights, x[rows], y[rows]).items():
                first[name] = direction = 0.9 * first[name] + gradient
                if self.adam:
                    second[name] = 0.999 * second[name] + 0.001 * gradient**2
                    correction = 0.1 * (1 - 0.999**step) ** 0.5 / (1 - 0.9**step)
                    direction = correction * direction / (np.sqrt(second[name]) + 1e-7)
                weights[name] -= self.rate * direction
        return weights
