"""Compare an imported operator with TensorFlow. A dense layer before the operator receives its gradient."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.models.export.graph import encode
from fleetfed.models.importer.build import build
from fleetfed.models.importer.layers import find_layers
from fleetfed.models.importer.network import read_network
from fleetfed.models.importer.options import ImportOptions
from fleetfed.shared.model.table import read_weights
from fleetfed_testing.gradient_cases import MARKS, tf
from fleetfed_testing.imported_cases import leave_and_check
from fleetfed_testing.small_graphs import Writer

__all__ = ["MARKS", "Case", "Weights", "check", "convert", "stored_values", "tf"]

_INPUTS = 3
_SAMPLE_WEIGHTS = np.array([0.5, 2.0, 0.0], np.float32)
"""The last example is padding."""


class Weights:
    """Provides weights whose values all differ, so that each can be found again in a converted file."""

    def __init__(self) -> None:
        rng = np.random.default_rng(0)
        self._unused = rng.permutation(np.unique(rng.uniform(-0.8, 0.8, 20_000).astype(np.float32)))
        self.tensors: dict[tuple[Any, ...], Any] = {}

    def __call__(self, *shape: int, name: str = "") -> Any:
        """Return the weight with this shape and name."""
        if (name, shape) not in self.tensors:
            values, self._unused = np.split(self._unused, [math.prod(shape)])
            with tf.init_scope():
                self.tensors[name, shape] = tf.constant(values.reshape(shape))
        return self.tensors[name, shape]


@dataclass(frozen=True)
class Case:
    """One use of some operators.

    Attributes:
        name: the operators that the file must contain, in upper case, and then the variant in lower case.
        function: maps a tensor with values from -1 to 1, and `Weights`, to the result in TensorFlow.
        shape: the shape of that tensor.
        write: maps a `Writer`, the tensor's number and `Weights` to the same result. None to use the converter.
    """

    name: str
    function: Callable[[Any, Weights], Any]
    shape: tuple[int, ...] = (1, 3, 4)
    write: Callable[[Writer, int, Weights], int] | None = None

    @property
    def operators(self) -> set[str]:
        """The operators in its name."""
        return set(filter(str.isupper, self.name.split()))

    def __str__(self) -> str:
        return self.name.replace(" ", "-")


def convert(function: Callable[..., Any], *inputs: Any) -> bytes:
    """Convert a function of some `tf.TensorSpec` with TensorFlow's ordinary converter."""
    traced = tf.function(function, autograph=False).get_concrete_function(*inputs)
    # With an owner, the file gets a signature with the names of the inputs and outputs, which takes longer.
    owner = tf.Module() if len(inputs) > 1 else None
    return bytes(tf.lite.TFLiteConverter.from_concrete_functions([traced], owner).convert())


def stored_values(data: bytes) -> dict[str, Any]:
    """Return the weights of an ordinary file by the names that an import gives them."""
    network, stored = read_network(data), {}
    for layer in find_layers(network):
        for role, tensor in layer.weights.items():
            stored[f"{layer.name}/{role}"] = network.values(tensor)
    return stored


def _in_table_order(data: bytes, built: Any, weights: Sequence[Any], gradients: Sequence[Any]) -> Any:
    """Return TensorFlow's gradients of some `Weights` as those of the model that was built from the file ``data``."""
    stored = stored_values(data)
    real = np.concatenate([np.ravel(stored[slot.name]) for slot in built.card.tensors])
    by_value = dict(zip(_flat(weights), _flat(gradients), strict=True))
    assert set(real) == by_value.keys(), "the file trains other weights than TensorFlow"
    gains = real / read_weights(built.data, built.card.table)
    return np.array([by_value[each] for each in real]) * gains


def check(case: Case, tmp_path: Path) -> None:
    """Assert that the imported case has TensorFlow's outputs, loss and gradient, in batches of 1 and 3."""
    weights, size = Weights(), math.prod(case.shape)
    kernel, bias = weights(size, _INPUTS, name="first"), weights(size, name="first")

    def model(x: Any) -> Any:
        # The converter cannot fuse an operator into a sine.
        fed = tf.sin(tf.reshape(tf.matmul(x, kernel, transpose_b=True) + bias, case.shape))
        return tf.reshape(case.function(fed, weights), [1, -1])

    rng = np.random.default_rng(1)
    x = rng.uniform(-2, 2, (3, _INPUTS)).astype(np.float32)
    scores = np.concatenate([model(each[None]) for each in x])
    y = rng.normal(size=scores.shape).astype(np.float32)
    losses = np.square(scores - y).mean(1)
    if case.write is None:
        data = convert(model, tf.TensorSpec((1, _INPUTS)))
    else:
        write = Writer(1, _INPUTS)
        dense = write("FULLY_CONNECTED", 0, kernel, bias, shape=(1, size), options="FullyConnected")
        fed = write("SIN", write("RESHAPE", dense, np.array(case.shape, np.int32), shape=case.shape), shape=case.shape)
        write("RESHAPE", case.write(write, fed, weights), np.array([1, -1], np.int32), shape=(1, scores.shape[1]))
        data = encode(write.graph.model)
    kinds = {node.kind for node in read_network(data).nodes}
    assert case.operators <= kinds, f"the file has only {sorted(kinds)}"

    tensors = list(weights.tensors.values())
    for batch in (1, 3):
        w = _SAMPLE_WEIGHTS[:batch]
        with tf.GradientTape() as tape:
            tape.watch(tensors)
            terms = [w[at] * tf.reduce_mean(tf.square(model(x[at, None]) - y[at])) for at in np.flatnonzero(w)]
            loss = tf.add_n(terms) / len(terms)
        built = build(data, ImportOptions(name="case", batch_size=batch, objective="regression"))
        gradient = _in_table_order(data, built, tensors, tape.gradient(loss, tensors))
        expected = {"x": x, "y": y, "w": w, "scores": scores, "losses": losses, "loss": loss, "gradient": gradient}
        leave_and_check(built, f"{case}-{batch}", tmp_path, expected)


def _flat(tensors: Sequence[Any]) -> Any:
    return np.concatenate([np.ravel(tf.convert_to_tensor(each)) for each in tensors])
