"""The table of rules, and what a rule knows about its operator."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

from numpy.typing import NDArray

from fleetfed.models.autodiff.tensor import Tensor
from fleetfed.models.importer.network import Network, Node

Rule = Callable[..., Tensor | list[Tensor]]
_Rule = TypeVar("_Rule", bound=Rule)

OPERATOR_RULES: dict[str, Rule] = {}


def rule(*kinds: str) -> Callable[[_Rule], _Rule]:
    """Register a function as the rule of these operators."""

    def register(function: _Rule) -> _Rule:
        OPERATOR_RULES.update(dict.fromkeys(kinds, function))
        return function

    return register


@dataclass(frozen=True, slots=True)
class Call:
    """One operator of a network."""

    network: Network
    node: Node

    def __getitem__(self, option: str) -> Any:
        """Return an option by its name in the schema, or 0 if the operator does not have it."""
        return self.node.options.get(option, 0)

    def shape(self, output: int = 0) -> tuple[int, ...]:
        """Return the shape of an output in the original file."""
        return self.network.tensors[self.node.outputs[output]].shape

    def constant(self, position: int) -> NDArray[Any]:
        """Return the values of an input that must not depend on the examples, such as axes or sizes."""
        values = self.network.values(self.node.inputs[position])
        if values is None:
            raise ValueError(f"its input {position} must be constant")
        return values


def axis_of(x: Tensor, axis: Any) -> int:
    """Map an axis of the original tensor to the axis of ``x``, which has an extra leading batch axis."""
    return int(axis) % (len(x.shape) - 1) + 1


def aligned(*operands: Tensor) -> list[Tensor]:
    """Give tensors the same number of axes, so that they broadcast as they do in the original file."""
    rank = max(len(operand.shape) for operand in operands)
    return [
        operand.reshape(operand.shape[0], *[1] * (rank - len(operand.shape)), *operand.shape[1:])
        for operand in operands
    ]
