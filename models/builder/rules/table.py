"""The registry of gradient rules."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from fleetfed.models.builder.node import Node

Tensor = Any
Gradient = Any
"""A tensor; or a function that makes it, called only where it is wanted; or None where no gradient flows."""
Backward = Callable[..., Any]
Forward = Callable[[Node], Any]
_Rule = TypeVar("_Rule", bound=Callable[..., Any])

BACKWARD: dict[str, Backward] = {}
"""By operation type: ``rule(node, *flows)``, a flow per output (None: none came), returns one `Gradient` per input."""
FORWARD: dict[str, Forward] = {}
"""By operation type: ``rule(node)`` returns the outputs, where the operation itself does not do."""


def backward(*operations: str) -> Callable[[_Rule], _Rule]:
    """Register a gradient rule for operations of these types."""

    def enter(rule: _Rule) -> _Rule:
        BACKWARD.update(dict.fromkeys(operations, rule))
        return rule

    return enter


def forward(*operations: str) -> Callable[[_Rule], _Rule]:
    """Register a forward replacement for operations of these types."""

    def enter(rule: _Rule) -> _Rule:
        FORWARD.update(dict.fromkeys(operations, rule))
        return rule

    return enter


def as_list(results: Any) -> list[Any]:
    """Return what a rule returned, as a list."""
    return list(results) if isinstance(results, (list, tuple)) else [results]
