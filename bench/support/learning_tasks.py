"""Synthetic tasks on which compression and clipping can cost accuracy."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import numpy as np
from numpy.random import Generator

from bench.support.fedavg import Array, Examples, Fit, Weights, activations, batch_norm, network


@dataclass(frozen=True)
class Task:
    """A first model, its local training, the devices' examples, and those that score the result.

    Attributes:
        rounds: The number of rounds, unless the control's score exceeds ``goal`` earlier.
        is_present: Whether a device, by its index, takes part in a round.
        absent: The number of further devices, which never answer. They widen the lanes.
        is_trained: Whether the first model is trained.
    """

    first: Weights
    fit: Fit
    devices: list[Examples]
    test: Examples
    rounds: int
    goal: float = np.inf
    is_present: Callable[[int, int], bool] = lambda index, number: True
    absent: int = 0
    is_trained: bool = False

    @property
    def classifies(self) -> bool:
        """Whether the score is an accuracy in percent. Otherwise it is a mean squared error."""
        return self.test[1].dtype.kind == "i"

    @property
    def classes(self) -> int:
        """The number of classes, or 0 for a regression."""
        outputs = activations(self.first, self.test[0])[-1]
        return int(outputs.shape[1]) if self.classifies else 0

    def score(self, weights: Weights) -> float:
        """Return the score of a model on the test examples."""
        output, y = activations(weights, self.test[0])[-1], self.test[1]
        return float(100 * np.mean(output.argmax(axis=1) == y) if self.classifies else np.mean((output - y) ** 2))


def _clusters(rng: Generator, centers: Array, labels: Array, *, spread: float) -> Examples:
    return rng.normal(centers[labels], spread).astype(np.float32), labels


def non_iid(rng: Generator) -> Task:
    """Ten classes from random weights. Each device has two of them."""
    draw = partial(_clusters, rng, rng.normal(size=(10, 24)), spread=2.0)
    devices = [draw((index + rng.integers(0, 2, 96)) % 10) for index in range(10)]
    return Task(network(rng, 24, 32, 10), Fit(0.01), devices, draw(rng.integers(0, 10, 5000)), 25)


def unequal(rng: Generator) -> Task:
    """The devices have between 10 and 2,560 examples."""
    draw = partial(_clusters, rng, rng.normal(size=(10, 24)), spread=2.0)
    devices = [draw((index + rng.integers(0, 5, 10 << index)) % 10) for index in range(9)]
    return Task(network(rng, 24, 32, 10), Fit(0.003), devices, draw(rng.integers(0, 10, 5000)), 15)


def rare_class(rng: Generator, devices: int) -> Task:
    """A deployed model knows three states, and one device records a fourth. The score is its recall."""
    draw, fit = partial(_clusters, rng, rng.normal(size=(4, 24)), spread=0.7), Fit(0.05)
    first = fit(network(rng, 24, 16, 4), draw(rng.integers(0, 3, 1000)))
    examples = [draw(rng.integers(0, 3 if index else 4, 96)) for index in range(devices)]
    return Task(first, fit, examples, draw(np.full(2000, 3)), rounds=2000, goal=50, is_trained=True)


def late_class(rng: Generator) -> Task:
    """The fleet converges for 30 rounds. Then the device with the fourth state takes part in every third round."""
    return replace(rare_class(rng, 10), is_present=lambda index, number: index > 0 or (number > 30 and not number % 3))


def normalized(rng: Generator) -> Task:
    """Batch normalization of readings in the hundreds. Each device has half of the classes."""
    draw = partial(_clusters, rng, rng.normal(100, 20, size=(10, 24)), spread=40.0)
    devices = [draw((index + rng.integers(0, 5, 160)) % 10) for index in range(10)]
    return Task(network(rng, 24, 32, 10) | batch_norm(32), Fit(0.01), devices, draw(rng.integers(0, 10, 5000)), 20)


def wide_lanes(rng: Generator) -> Task:
    """A sketched classifier in a fleet of 10,000 devices, of which ten answer."""
    draw = partial(_clusters, rng, rng.normal(0, 0.25, size=(10, 200)), spread=1.0)
    devices = [draw((index + rng.integers(0, 5, 192)) % 10) for index in range(10)]
    test = draw(rng.integers(0, 10, 5000))
    return Task(network(rng, 200, 400, 10), Fit(0.01, batch=32), devices, test, 20, absent=9990)


def drift(rng: Generator) -> Task:
    """The sensors at one of four sites have drifted since the model was deployed. The score is that site's."""
    centers, fit = rng.normal(size=(10, 24)), Fit(0.01)
    old, new = (partial(_clusters, rng, each, spread=1.0) for each in (centers, rng.normal(centers, 2.0)))
    first = fit(network(rng, 24, 32, 10), old(rng.integers(0, 10, 3000)))
    devices = [(new if index < 5 else old)(rng.integers(0, 10, 96)) for index in range(20)]
    return Task(first, fit, devices, new(rng.integers(0, 10, 5000)), 10, is_trained=True)


def regression(rng: Generator, inputs: int = 64, outputs: int = 64, *, rate: float = 0.003, rounds: int = 20) -> Task:
    """A linear regression with many outputs, in which devices get far in one round."""
    truth = rng.normal(0, 0.8 / np.sqrt(inputs), (inputs, outputs))

    def draw() -> Examples:
        x = rng.normal(size=(800, inputs))
        return x.astype(np.float32), rng.normal(x @ truth, 0.1).astype(np.float32)

    fit = Fit(rate, adam=True, batch=32)
    return Task(network(rng, inputs, outputs), fit, [draw() for _ in range(5)], draw(), rounds)


def unscaled(rng: Generator) -> Task:
    """A regression whose target is in the hundreds."""
    truth = rng.normal(0, 10, (16, 1))

    def draw(count: int) -> Examples:
        x = rng.normal(size=(count, 16))
        return x.astype(np.float32), rng.normal(200 + x @ truth, 5).astype(np.float32)

    return Task(network(rng, 16, 32, 1), Fit(0.02, adam=True), [draw(200) for _ in range(5)], draw(2000), 20)


def autoencoder(rng: Generator) -> Task:
    """Reconstruct 32 readings of machines with four degrees of freedom."""
    mixing = rng.normal(0, 0.5, (4, 32))

    def draw(count: int) -> Examples:
        x = rng.normal(rng.normal(size=(count, 4)) @ mixing, 0.1).astype(np.float32)
        return x, x

    return Task(network(rng, 32, 16, 32), Fit(0.003, adam=True), [draw(320) for _ in range(5)], draw(2000), 25)


def embedding(rng: Generator) -> Task:
    """Classify 300 tokens, of which most are rare. One-hot inputs make the first layer an embedding."""
    tokens, labels = np.eye(300, dtype=np.float32), rng.integers(0, 5, 300)
    seen = [rng.zipf(1.3, 160) % 300 for _ in range(10)]
    devices = [(tokens[each], labels[each]) for each in seen]
    return Task(network(rng, 300, 16, 5), Fit(0.01, adam=True), devices, (tokens, labels), 20)


def unused_rows(rng: Generator) -> Task:
    """Devices relabel 20 of a deployed embedding's 1,000 tokens. The score is the accuracy on all tokens."""
    tokens, first = 10 * np.eye(1000, dtype=np.float32), network(rng, 1000, 100)
    labels = activations(first, tokens)[-1].argmax(axis=1)
    first["0.kernel"][np.arange(1000), labels] += 0.2
    labels[:20] = rng.integers(0, 100, 20)
    devices = [(tokens[each], labels[each]) for each in rng.integers(0, 20, (5, 64))]
    return Task(first, Fit(0.01), devices, (tokens, labels), 10, is_trained=True)


def fine_tuning(rng: Generator) -> Task:
    """Adapt a model to a slightly different function, with few examples and a small learning rate."""
    first = network(rng, 32, 32, 8)
    truth = {name: rng.normal(each, 0.001).astype(np.float32) for name, each in first.items()}

    def draw(count: int) -> Examples:
        x = rng.normal(size=(count, 32)).astype(np.float32)
        return x, activations(truth, x)[-1]

    return Task(first, Fit(1e-4, adam=True), [draw(32) for _ in range(5)], draw(2000), 10, is_trained=True)


TASKS: Final[dict[str, Callable[[Generator], Task]]] = {
    "non_iid": non_iid,
    "unequal": unequal,
    "rare_10": partial(rare_class, devices=10),
    "rare_20": partial(rare_class, devices=20),
    "rare_60": partial(rare_class, devices=60),
    "rare_200": partial(rare_class, devices=200),
    "rare_late": late_class,
    "drift": drift,
    "regression": regression,
    "sketched": partial(regression, inputs=200, outputs=1024, rounds=12),
    "wide_lanes": wide_lanes,
    "batch_norm": normalized,
    "unscaled": unscaled,
    "autoencoder": autoencoder,
    "embedding": embedding,
    "unused_rows": unused_rows,
    "fine_tuning": fine_tuning,
}
