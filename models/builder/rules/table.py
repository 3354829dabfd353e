"""The registry of gradient rules."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from fleetfed.models.builder.node import Node

Tensor = Any
Gradient = Any
"""A tensor, a function that computes it on demand, or None if no gradient flows."""
Backward = Callable[..., Any]
Forward = Callable[[Node], Any]
_Rule = TypeVar("_Rule", bound=Callable[..., Any])

BACKWARD_RULES: dict[str, Backward] = {}
"""By operation type: ``rule(node, *grads)`` takes each output's gradient or None, and returns one `Gradient` per input.
"""
FORWARD_RULES: dict[str, Forward] = {}
"""By operation type: ``rule(node)`` returns the outputs of an operation that cannot be converted unchanged."""


def backward(*operations: str) -> Callable[[_Rule], _Rule]:
    """Register a gradient rule for operations of these types."""

    def register(rule: _Rule) -> _Rule:
        BACKWARD_RULES.update(dict.fromkeys(operations, rule))
        return rule

    return register


def forward(*operations: str) -> Callable[[_Rule], _Rule]:
    """Register a forward replacement for operations of these types."""

    def register(rule: _Rule) -> _Rule:
        FORWARD_RULES.update(dict.fromkeys(operations, rule))
        return rule

    return register


def as_list(results: Any) -> list[Any]:
    """Return what a rule returned, as a list."""
    return list(results) if isinstance(results, (list, tuple)) else [results]
