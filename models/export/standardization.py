"""Remove a model's standardization from its graph.

An int8 tensor has one scale for all features. In raw units, it would round a low-variance feature to a constant.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.export.folding import drop_dead
from fleetfed.models.export.graph import Graph, Operator
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.scoring.scores import last_row, output_moments


def standardize(x: Array, card: ModelCard) -> Array:
    """Standardize raw examples of shape (n, ..., features) as the model would, if it standardizes its input."""
    first = card.inputs[0]
    if not first.std:
        return x
    center = x[:, -1:] if card.output.forecasts else np.array(first.mean)
    return np.asarray((x - center) / np.array(first.std), np.float32)


def restore(y: Array, x: Array, card: ModelCard) -> Array:
    """Convert a standardized main output ``y`` back to raw units. ``x`` holds the raw examples."""
    moments = output_moments(card.inputs[0], card.output)
    if moments is None:
        return y
    mean, std = moments
    return np.asarray(y * std + (last_row(x, card.output) if card.output.forecasts else mean))


def remove_standardization(graph: Graph, card: ModelCard) -> None:
    """Make a graph take what `standardize` returns, and return what `restore` takes. Call this before fusing.

    Raises:
        ConfigError: The converter has merged the standardization with other operators.
    """
    first = card.inputs[0]
    forecasts = card.output.forecasts
    if first.std:
        if forecasts:
            _remove_last_row(graph)
        else:
            _remove_constant(graph, Operator.ADD, -np.array(first.mean))
        _remove_constant(graph, Operator.MUL, 1 / np.array(first.std))
    if moments := output_moments(first, card.output):
        mean, std = moments
        for _ in card.outputs:
            if not forecasts:
                _remove_constant(graph, Operator.ADD, mean.ravel())
            _remove_constant(graph, Operator.MUL, std.ravel())


def _remove_last_row(graph: Graph) -> None:
    """Remove the operators that subtract the last row from a forecaster's input, and add it to the output."""
    subtractions = [operator for operator in graph.operators(Operator.SUB) if operator.inputs[0] in graph.body.inputs]
    additions = [operator for operator in graph.operators(Operator.ADD) if operator.outputs[0] in graph.body.outputs]
    _bypass(graph, subtractions)
    _bypass(graph, additions)
    drop_dead(graph)


def _remove_constant(graph: Graph, kind: int, values: NDArray[np.float64]) -> None:
    """Remove the first operator of a kind whose second operand is this constant."""

    def has_values(operator: Any) -> bool:
        operand = graph.constant(int(operator.inputs[1]))
        return operand is not None and operand.size in (1, values.size) and np.allclose(operand.flat, values, atol=0)

    # The converter omits an operator that has no effect.
    neutral = 1 if kind == Operator.MUL else 0
    if np.any(values.astype(np.float32) != neutral):
        _bypass(graph, filter(has_values, graph.operators(kind)))


def _bypass(graph: Graph, candidates: Iterable[Any]) -> None:
    """Remove the first candidate without a fused activation. Its consumers read its first operand instead."""
    operator = next(
        (candidate for candidate in candidates if not candidate.builtinOptions.fusedActivationFunction), None
    )
    if operator is None:
        raise ConfigError(
            "the int8 export cannot separate the model's standardization from its layers. Export it as float32, or "
            "train a model without --standardize on standardized data"
        )
    graph.remove([operator])
    source = int(operator.inputs[0])
    result = int(operator.outputs[0])
    replacements = {result: source}
    tensors = graph.body.tensors
    if result in graph.body.outputs:
        # The quantizer drops a signature whose output has no name.
        tensors[source].name = tensors[result].name
    for consumer in graph.body.operators:
        consumer.inputs = [replacements.get(tensor, tensor) for tensor in consumer.inputs]
    graph.body.outputs = [replacements.get(tensor, tensor) for tensor in graph.body.outputs]
    for end in graph.model.signatureDefs[0].outputs:
        end.tensorIndex = replacements.get(end.tensorIndex, end.tensorIndex)
