"""Compute a network in float32 for any batch size, by applying each operator's rule."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

import numpy as np
from ai_edge_litert.schema_py_generated import ActivationFunctionType as Activation

from fleetfed.models.autodiff.functions import clip, tanh
from fleetfed.models.autodiff.graph import Graph
from fleetfed.models.autodiff.tensor import FINITE_INFINITY, Tensor, unary
from fleetfed.models.importer.network import LSTM, Network, Node
from fleetfed.models.importer.rules import OPERATOR_RULES, Call
from fleetfed.models.importer.rules.shapes import PASS_THROUGH_OPERATORS
from fleetfed.shared.errors import ConfigError

_ACTIVATION_LIMITS: Final = {
    Activation.RELU: (0.0, math.inf),
    Activation.RELU6: (0.0, 6.0),
    Activation.RELU_N1_TO_1: (-1.0, 1.0),
}
_SATURATING_OPERATORS: Final = frozenset(
    {"ADD", "SUB", "MUL", "DIV", "SQUARED_DIFFERENCE", "MEAN", "SUM", "QUANTIZE", "PRELU", "LEAKY_RELU", "HARD_SWISH"}
    | {"RELU", "CONV_2D", "DEPTHWISE_CONV_2D", "TRANSPOSE_CONV", "FULLY_CONNECTED", "BATCH_MATMUL"}
)
"""The operators whose results can leave the range of a quantized output."""
_ROUNDING_OPERATORS: Final = _SATURATING_OPERATORS | {"LOGISTIC", "SOFTMAX", "TANH"}
"""The operators whose results can lie between the steps of a quantized output."""
_INDEX_INPUT_BY_LOOKUP: Final = {"GATHER": 1, "EMBEDDING_LOOKUP": 0}


class Replay:
    """One forward pass through a network.

    Each quantized tensor is clipped to its range, because a quantizer drops a ReLU that the range already implements.
    Clipping also keeps the ranges valid for the trained weights, so that they can be written back without calibration.

    Args:
        network: a network with resolved shapes.
        graph: the graph to which the operators are added.
        weight: returns the trainable tensor for a tensor index, or None if that tensor is not trained.
        before_activation: may change the result of an operator before its fused activation.
        unclipped: the tensors that may leave their quantized range.
        rounded: the tensors that are rounded as in the original, if it quantizes them. No gradient passes them.
    """

    def __init__(
        self,
        network: Network,
        graph: Graph,
        *,
        weight: Callable[[int], Tensor | None] = lambda _: None,
        before_activation: Callable[[Node, Tensor], Tensor] = lambda _, y: y,
        unclipped: Collection[int] = (),
        rounded: Collection[int] = (),
    ) -> None:
        self._network = network
        self._graph = graph
        self._weight = weight
        self._before_activation = before_activation
        self._unclipped = unclipped
        self._rounded = rounded
        self._computed: dict[int, Tensor] = {}
        self._integers: dict[int, Tensor] = {}

    def feed(self, tensors: Mapping[int, Tensor]) -> None:
        """Set tensors by index. Each has the batch axis first; the other axes may have any shape of the right size."""
        for number, x in tensors.items():
            stored = self._network.tensors[number]
            if x.stored.dtype != "float32":
                self._integers[number] = x
                x = x.apply("CAST", shape=x.shape)
            if number in self._network.inputs.values():
                x = self._round(number, clip(x, *stored.limits))
            self._computed[number] = x.reshape(-1, *stored.shape)

    def compute(self, tensors: Iterable[int]) -> list[Tensor]:
        """Compute the given tensors from those already known, and return them in the shape (n, *shape).

        Raises:
            ConfigError: an operator has a form that its rule does not cover.
        """
        numbers = list(tensors)
        nodes = []
        needed = set(numbers)
        for node in reversed(self._network.nodes):
            missing = needed.intersection(node.outputs).difference(self._computed)
            if missing and not self._network.is_constant(node.outputs[0]):
                needed.update(node.inputs)
                nodes.append(node)
        for node in reversed(nodes):
            self._computed.update(zip(node.outputs, self.run(node), strict=True))
        return [self._computed[number] for number in numbers]

    def run(self, node: Node) -> list[Tensor]:
        """Return the outputs of one operator whose inputs are known."""
        try:
            results = OPERATOR_RULES[node.kind](Call(self._network, node), *self._operands(node))
            listed = results if isinstance(results, list) else [results]
            return [self._finish(node, number, y) for number, y in zip(node.outputs, listed, strict=True)]
        except ValueError as error:
            raise ConfigError(
                f"{self._network.describe(node)} is not supported, because {error}. Train the model up to an earlier "
                f"tensor with --output-tensor, such as {node.inputs[0]}"
            ) from error

    def _operands(self, node: Node) -> list[Tensor | None]:
        """Return an operator's inputs. Indices that were fed stay integers, because an int8 export rounds floats."""
        operands = [self._get(number) for number in node.inputs]
        if node.kind in _INDEX_INPUT_BY_LOOKUP:
            position = _INDEX_INPUT_BY_LOOKUP[node.kind]
            source = _source_of_indices(self._network, node.inputs[position])
            operands[position] = self._integers.get(source, operands[position])
        return operands

    def _get(self, number: int) -> Tensor | None:
        if number not in self._computed and self._network.is_constant(number):
            tensor = self._weight(number)
            if tensor is None:
                values = self._network.values(number)
                assert values is not None
                tensor = Tensor.of(self._graph, np.clip(values, -FINITE_INFINITY, FINITE_INFINITY, dtype=np.float32))
            self._computed[number] = tensor.reshape(1, *self._network.tensors[number].shape)
        return self._computed.get(number)

    def _finish(self, node: Node, number: int, y: Tensor) -> Tensor:
        """Give a result its shape, and apply its fused activation and its quantized range."""
        stored = self._network.tensors[number]
        y = y.reshape(-1, *stored.shape)
        if y.shape[0] != (self._graph.examples if y.stored.batched else 1):
            raise ValueError(f"its output does not have the shape {stored.shape}")
        y = self._before_activation(node, y)
        activation = (
            Activation.NONE if node.kind == LSTM else node.options.get("fusedActivationFunction", Activation.NONE)
        )
        if activation == Activation.TANH:
            y = tanh(y)
        low, high = _ACTIVATION_LIMITS.get(activation, (-math.inf, math.inf))
        if node.kind in _SATURATING_OPERATORS and number not in self._unclipped:
            low, high = max(low, stored.limits[0]), min(high, stored.limits[1])
        elif node.kind in _SATURATING_OPERATORS and stored.limits[0] == 0:
            low = 0.0
        # Snap a limit that the quantizer has rounded back to 6, so that the faster RELU6 operator is used.
        y = clip(y, low, 6.0 if math.isclose(high, 6.0, rel_tol=1e-3) else high)
        return self._round(number, y) if node.kind in _ROUNDING_OPERATORS else y

    def _round(self, number: int, y: Tensor) -> Tensor:
        grid = self._network.tensors[number].grid
        if grid is None or number not in self._rounded:
            return y
        step = float(grid.scale.max())
        return unary("ROUND", y / step) * step


def _source_of_indices(network: Network, tensor: int) -> int:
    """Trace indices to their source. Keras's wrapping of negative indices is skipped, as devices reject those."""
    for node in reversed(network.nodes):
        if tensor not in node.outputs:
            continue
        if node.kind in PASS_THROUGH_OPERATORS or node.kind == "CAST":
            tensor = node.inputs[0]
        elif node.kind in ("SELECT", "SELECT_V2") and _tests_sign(network, node.inputs[0], node.inputs[2]):
            tensor = node.inputs[2]
    return tensor


def _tests_sign(network: Network, condition: int, tensor: int) -> bool:
    """Return whether a condition is ``tensor < 0``."""
    test = network.producer(condition)
    if test is None or test.kind != "LESS" or test.inputs[0] != tensor:
        return False
    limit = network.values(test.inputs[1])
    return limit is not None and not limit.any()
