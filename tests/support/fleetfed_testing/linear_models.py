"""Runnable linear models with known weights, and examples that fit them."""

from __future__ import annotations

import numpy as np

from fleetfed.models.assembly.built import BuiltModel, assemble
from fleetfed.models.autodiff.products import matmul
from fleetfed.models.autodiff.program import Program, Weight
from fleetfed.models.autodiff.signatures import write_program
from fleetfed.shared.model.card import Input, Output, Task

CENTERS = np.array([[1, 2, 1], [2, 1, 3], [3, 3, 1], [1, 4, 4], [4, 1, 1]], np.float32)
"""The typical example of each class. All are positive, so that a wrong unit changes which one is nearest."""
SLOPES = np.array([[1.0], [-2.0], [4.0]], np.float32)


def linear(kernel, bias, output: Output, *, name: str = "linear") -> BuiltModel:
    program = Program(
        inputs=(Input(shape=(len(kernel),)),),
        outputs=(output,),
        weights={
            "kernel": Weight(np.zeros(kernel.shape, np.float32)),
            "bias": Weight(np.zeros(bias.shape, np.float32)),
        },
        forward=lambda variables, feeds: [matmul(feeds["x"], variables.read("kernel")) + variables.read("bias")],
    )
    data, card = write_program(program, batch=16, clip=False, metadata={}, name=name, builder="test")
    values = {"kernel": kernel, "bias": bias}
    weights = np.concatenate([values[slot.name].ravel() for slot in card.tensors]).astype(np.float32)
    return assemble(data, card, weights, "float32")


def classifier(order=(0, 1, 2, 3, 4), *, sharpness: float = 2.0, name: str = "linear", **output) -> BuiltModel:
    """Answers i for the examples that are nearest to ``CENTERS[order[i]]``. Each sharpness gives another file."""
    centers = CENTERS[list(order)]
    described = Output(shape=(len(order),), classes=len(order), **{"probabilities": True} | output)
    return linear(2 * sharpness * centers.T, -sharpness * np.square(centers).sum(axis=1), described, name=name)


def class_examples(counts=(40,) * 5, *, seed: int = 0):
    """So many examples around each of the first `CENTERS`, and their classes."""
    rng = np.random.default_rng(seed)
    y = rng.permutation(np.repeat(np.arange(len(counts)), counts))
    return (CENTERS[y] + rng.normal(0, 0.2, (len(y), 3))).astype(np.float32), y


def regression() -> BuiltModel:
    return linear(SLOPES, np.array([5.0]), Output(shape=(1,), task=Task.REGRESSION, loss="mse"))


def regression_examples(count: int = 200):
    rng = np.random.default_rng(0)
    x = rng.normal(0, 1, (count, 3)).astype(np.float32)
    return x, (x @ SLOPES + 5 + rng.normal(0, 0.2, (count, 1))).astype(np.float32)
