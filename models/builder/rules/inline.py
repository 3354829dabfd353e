"""Inline a function's program in place of the operation that calls it, forward and backward."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.trace import Program

Tensor = Any


def inline_forward(node: Node, program: Program, inputs: Sequence[Tensor]) -> list[Tensor]:
    """Replay a function and return its outputs."""
    return node.replay.within(program, _no_variable).forward(*inputs)


def inline_backward(
    node: Node, program: Program, inputs: Sequence[Tensor], grads: Sequence[Tensor | None]
) -> list[Tensor | None]:
    """Replay a function again, then run its backward pass.

    Returns:
        A gradient for each input that needs one, with zeros if the function does not use it. ``inputs`` are the last
        inputs of the operation.
    """
    tensors = node.operation.inputs[-len(inputs) :]
    needs_gradient = [node.replay.program.is_active([tensor]) for tensor in tensors]
    replay = node.replay.within(program.activate(needs_gradient), _no_variable)
    replay.forward(*inputs)
    gradients = replay.backward(grads, _no_variable)
    return [
        tf.zeros(tensor.shape) if gradient is None and active else gradient
        for gradient, active, tensor in zip(gradients, needs_gradient, tensors, strict=True)
    ]


def _no_variable(*_: Any) -> Any:
    raise AssertionError("a called function must receive variables as inputs, not read them")
