"""Run a Keras model in a different dtype from the one it was built with."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import keras

from fleetfed.models.builder.layers import layers_of


class _Policy(keras.DTypePolicy):  # type: ignore[misc]  # Keras has no types.
    """Weights of one type, and computations in another."""

    def __init__(self, weights: str, computations: str) -> None:
        super().__init__(weights)
        self._computations = computations

    @property
    def compute_dtype(self) -> str:
        return self._computations


@contextlib.contextmanager
def computing_in(model: keras.Model, dtype: str) -> Iterator[None]:
    """Let every layer compute in ``dtype`` with its float32 weights, regardless of its own policy.

    Devices train in float32, even for a mixed-precision model. Running in float64 measures the error of float32.
    """
    policy = _Policy("float32", dtype)
    layers = [layer for layer in layers_of(model) if layer.compute_dtype != dtype]
    original_policies = [layer.dtype_policy for layer in layers]
    try:
        for layer in layers:
            layer.dtype_policy = policy
        yield
    finally:
        for layer, original in zip(layers, original_policies, strict=True):
            layer.dtype_policy = original
