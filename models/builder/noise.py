"""Random numbers for dropout that are identical on every runtime, and in TensorFlow when a build is verified."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray
from tensorflow.python.ops import gen_stateless_random_ops_v2 as random_ops

Tensor = Any

_MODULUS_PRIME = 2861
"""The sum of two products of integers below this prime is less than 2**24, so it is exact in float32.

Not every prime works: `_remainder` rounds a quotient, and for many primes some quotient is one too large.
"""


class UniformNoise:
    """Uniform numbers in [0, 1) that differ for each step, key and call.

    A number is ``a * x + b * y`` modulo a prime, with random ``a`` and ``b`` for its row, and ``x`` and ``y`` for its
    column. This needs few passes over a possibly large mask, and any two numbers are independent. The first examples of
    a batch get the same numbers regardless of the batch size.
    """

    def __init__(self, step: Tensor, key: Tensor = 0.0) -> None:
        """Begin a pass over the model.

        Args:
            step: training step number, an integral float32 scalar below 4096. Equal steps give equal numbers.
            key: a second integral float32 scalar below 4096, which also varies the result.
        """
        self._step = step
        self._key = key
        self._calls = 0

    def uniform(self, shape: Sequence[int]) -> Tensor:
        """Draw float32 numbers in [0, 1) of a fixed shape."""
        self._calls += 1
        rng = np.random.default_rng(self._calls)
        rows = list(shape)
        columns = 1
        while len(rows) > 1 and columns < 16:
            columns *= rows.pop()
        a, b = (tf.reshape(self._rows(rng, rows), [-1, 1]) for _ in range(2))
        value = _remainder(a * _vector(rng, columns) + b * _vector(rng, columns))
        return tf.reshape(value * (1 / _MODULUS_PRIME), shape)

    def normal(self, shape: Sequence[int]) -> Tensor:
        """Draw numbers of mean 0 and variance 1 by the Box-Muller transform.

        LOG and COS differ between runtimes in the last bit.
        """
        radius = tf.sqrt(-2.0 * tf.math.log(self.uniform(shape) + 0.5 / _MODULUS_PRIME))
        return radius * tf.cos(2 * np.pi * self.uniform(shape))

    def _rows(self, rng: np.random.Generator, sizes: Sequence[int]) -> Tensor:
        """Return an integer below the prime for each row: a product over the axes, cubed to shuffle the values."""
        factors = [float(rng.integers(1, _MODULUS_PRIME)) for _ in range(2)]
        value = 1.0 + _remainder(_remainder(self._step * factors[0]) + _remainder(self._key * factors[1]))
        for size in sizes:
            value = _remainder(tf.reshape(value, [-1, 1]) * _vector(rng, size) + float(rng.integers(1, _MODULUS_PRIME)))
        return _remainder(_remainder(value * value) * value)


@contextlib.contextmanager
def random_ops_replaced(uniform: Callable[[Tensor], Tensor], normal: Callable[[Tensor], Tensor]) -> Iterator[None]:
    """Let TensorFlow take its random numbers from these functions of a shape."""

    def floats(make: Any) -> Any:
        def replacement(shape: Any, key: Any, counter: Any, alg: Any, dtype: Any = tf.float32, name: Any = None) -> Any:
            return tf.cast(make(shape), dtype)

        return replacement

    def integers(shape: Any, key: Any, counter: Any, alg: Any, minval: Any, maxval: Any, name: Any = None) -> Any:
        return tf.cast(tf.floor(uniform(shape) * tf.cast(maxval - minval, tf.float32)), minval.dtype) + minval

    with (
        mock.patch.object(random_ops, "stateless_random_uniform_int_v2", integers),
        mock.patch.object(random_ops, "stateless_random_uniform_v2", floats(uniform)),
        mock.patch.object(random_ops, "stateless_random_normal_v2", floats(normal)),
    ):
        yield


@contextlib.contextmanager
def random_ops_averaged() -> Iterator[list[Tensor]]:
    """Replace every random number by its mean, so that inference is deterministic. Yields each draw's tensor."""
    means: list[Tensor] = []

    def constant(mean: float, shape: Tensor) -> Tensor:
        means.append(tf.fill(shape, mean))
        return means[-1]

    with random_ops_replaced(lambda shape: constant(0.5, shape), lambda shape: constant(0.0, shape)):
        yield means


def _vector(rng: np.random.Generator, size: int) -> NDArray[np.float32]:
    return np.resize(rng.permutation(_MODULUS_PRIME - 1) + 1, (1, size)).astype(np.float32)


def _remainder(value: Tensor) -> Tensor:
    """Return the value modulo the prime. The operator FLOOR_MOD is much slower in the runtimes."""
    return value - tf.floor(value * (1 / _MODULUS_PRIME)) * float(_MODULUS_PRIME)
