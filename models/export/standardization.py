"""Remove a model's standardization from its graph.

An int8 tensor has one scale for all features. In raw units, it would round a quiet feature to a constant.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.export.graph import Graph, Operator
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard


def standardize(x: Array, card: ModelCard) -> Array:
    """Return raw examples of shape (n, ..., features) in standard deviations, if the model standardizes its input."""
    first = card.inputs[0]
    return ((x - np.array(first.mean)) / first.std).astype(np.float32) if first.std else x


def remove_standardization(graph: Graph, card: ModelCard) -> None:
    """Make a graph take standardized values, and an autoencoder return them. Its operators must not be fused yet.

    Raises:
        ConfigError: The converter has merged the standardization with other operators.
    """
    mean, std = np.array(card.inputs[0].mean), np.array(card.inputs[0].std)
    for kind, neutral, forward, inverse in ((Operator.ADD, 0, -mean, mean), (Operator.MUL, 1, 1 / std, std)):
        # The converter omits an operator that has no effect.
        if np.any(inverse.astype(np.float32) != neutral):
            _bypass(graph, kind, forward)
            for _ in card.outputs if card.autoencoder else ():
                _bypass(graph, kind, inverse)


def _bypass(graph: Graph, kind: int, values: NDArray[np.float64]) -> None:
    """Remove the first operator of a kind whose second operand is this constant."""
    for operator in graph.operators(kind):
        found = graph.constant(int(operator.inputs[1]))
        plain = not operator.builtinOptions.fusedActivationFunction
        if plain and found is not None and found.size in (1, values.size) and np.allclose(found.flat, values, atol=0):
            break
    else:
        raise ConfigError(
            "the int8 export cannot separate the model's standardization from its layers. Export it as float32, or "
            "train a model without --standardize on standardized data"
        )
    graph.remove([operator])
    source, result = int(operator.inputs[0]), int(operator.outputs[0])
    moved, tensors = {result: source}, graph.body.tensors
    if result in graph.body.outputs:
        # The quantizer drops a signature whose output has no name.
        tensors[source].name = tensors[result].name
    for each in graph.body.operators:
        each.inputs = [moved.get(tensor, tensor) for tensor in each.inputs]
    graph.body.outputs = [moved.get(tensor, tensor) for tensor in graph.body.outputs]
    for end in graph.model.signatureDefs[0].outputs:
        end.tensorIndex = moved.get(end.tensorIndex, end.tensorIndex)
