"""Float32 FedAvg and a dense network in NumPy: a control that imports nothing from FleetFed.

Source: McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data", algorithm 1.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
Weights = dict[str, Array]
Examples = tuple[Array, Array]


def fedavg(weights: Weights, fit: Fit, devices: Mapping[int, Examples], number: int) -> Weights:
    """Return the weights after round ``number``, in which each of these devices counts by its number of examples."""
    sizes = [len(x) for x, _ in devices.values()]
    trained = [fit(weights, examples, seed=(number, index)) for index, examples in devices.items()]
    return {name: np.average([each[name] for each in trained], 0, sizes).astype(np.float32) for name in weights}


def network(rng: np.random.Generator, *sizes: int) -> Weights:
    """Return the weights of a ReLU network with these layer sizes, initialized as Keras does."""
    weights: Weights = {}
    for layer, (inputs, units) in enumerate(pairwise(sizes)):
        limit = np.sqrt(6 / (inputs + units))
        weights[f"{layer}.kernel"] = rng.uniform(-limit, limit, (inputs, units)).astype(np.float32)
        weights[f"{layer}.bias"] = np.zeros(units, np.float32)
    return weights


def batch_norm(units: int) -> Weights:
    """Return the further weights that put batch normalization before the first ReLU. The bias comes after it."""
    ones = np.ones(units, np.float32)
    return {"gamma": ones, "moving_mean": 0 * ones, "moving_variance": ones}


def _normalize(weights: Weights, z: Array, *, live: bool) -> tuple[Array, Array]:
    """Return ``z`` normalized by the batch's or by the moving statistics, and the divisor."""
    mean, variance = (z.mean(axis=0), z.var(axis=0)) if live else (weights["moving_mean"], weights["moving_variance"])
    deviation = np.sqrt(variance + 1e-3)
    return (z - mean) / deviation, deviation


def activations(weights: Weights, x: Array, *, live: bool = False) -> list[Array]:
    """Return the input of each layer, and then the output, each of shape (examples, units)."""
    found, layers = [x], sum(name.endswith("kernel") for name in weights)
    for layer in range(layers):
        z = found[-1] @ weights[f"{layer}.kernel"]
        if not layer and "gamma" in weights:
            z = weights["gamma"] * _normalize(weights, z, live=live)[0]
        z += weights[f"{layer}.bias"]
        found.append(np.maximum(z, 0) if layer < layers - 1 else z)
    return found


def _gradients(weights: Weights, x: Array, y: Array, *, live: bool) -> Weights:
    """Differentiate the cross-entropy for integer targets, and otherwise the mean squared error."""
    *inputs, output = activations(weights, x, live=live)
    if y.dtype.kind == "i":
        error = np.exp(output - output.max(axis=1, keepdims=True))
        error /= error.sum(axis=1, keepdims=True)
        error[np.arange(len(y)), y] -= 1
        error /= len(y)
    else:
        error = 2 * (output - y) / y.size
    found: Weights = {}
    for layer, given in reversed(list(enumerate(inputs))):
        found[f"{layer}.bias"] = error.sum(axis=0)
        if not layer and "gamma" in weights:
            normal, deviation = _normalize(weights, given @ weights["0.kernel"], live=live)
            found["gamma"] = (error * normal).sum(axis=0)
            if live:
                error = error - (found["0.bias"] + normal * found["gamma"]) / len(y)
            error = error * weights["gamma"] / deviation
        found[f"{layer}.kernel"] = given.T @ error
        if layer:
            error = error @ weights[f"{layer}.kernel"].T * (given > 0)
    return found


@dataclass(frozen=True)
class Fit:
    """One local epoch of SGD with momentum 0.9, or of Adam."""

    rate: float
    adam: bool = False
    batch: int = 16

    def __call__(
        self, weights: Weights, examples: Examples, *, seed: Sequence[int] = (0,), live: bool = True
    ) -> Weights:
        """Return a trained copy of the weights.

        The seed decides the order of the examples. ``live`` is whether batch normalization learns its statistics.
        """
        (x, y), weights = examples, {name: each.copy() for name, each in weights.items()}
        first, second = ({name: np.zeros_like(each) for name, each in weights.items()} for _ in range(2))
        order = np.random.default_rng(seed).permutation(len(x))
        for step, rows in enumerate(np.split(order, range(self.batch, len(x), self.batch)), start=1):
            for name, gradient in _gradients(weights, x[rows], y[rows], live=live).items():
                first[name] = direction = 0.9 * first[name] + gradient
                if self.adam:
                    second[name] = 0.999 * second[name] + 0.001 * gradient**2
                    correction = 0.1 * (1 - 0.999**step) ** 0.5 / (1 - 0.9**step)
                    direction = correction * direction / (np.sqrt(second[name]) + 1e-7)
                weights[name] -= self.rate * direction
        if live and "gamma" in weights:
            z = x @ weights["0.kernel"]
            weights |= {"moving_mean": z.mean(axis=0), "moving_variance": z.var(axis=0)}
        return weights
