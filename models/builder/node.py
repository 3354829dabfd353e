"""The interface that gradient rules are written against: one operation, and the pass that the operation belongs to."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import tensorflow as tf

from fleetfed.models.assembly.problems import UnsupportedOperationError, unsupported
from fleetfed.models.builder.noise import UniformNoise
from fleetfed.models.builder.trace import READ_VARIABLE_OPERATION, Program

Tensor = Any
Operation = Any
Part = tuple[Callable[[], Tensor], int, int]
"""A part of a large weight: a function that reads it, and the start and end of its half-open row range."""


class Pass(Protocol):
    """What a rule may use of a pass over a program; `fleetfed.models.builder.replay.Replay` documents each member."""

    program: Program
    mask: Tensor | None
    split: Callable[[Any], Sequence[Part]] | None
    constant: bool
    saved: dict[str, Any]

    @property
    def noise(self) -> UniformNoise: ...  # noqa: D102
    def value(self, tensor: Tensor) -> Tensor: ...  # noqa: D102
    def within(self, program: Program, read: Callable[[Any], Tensor]) -> Pass: ...  # noqa: D102
    def without_variables(self) -> Pass: ...  # noqa: D102
    def forward(self, *feeds: Tensor) -> list[Tensor]: ...  # noqa: D102
    def backward(self, seeds: Sequence[Tensor | None], consume: Callable[..., Any]) -> list[Tensor | None]: ...  # noqa: D102


class Node:
    """A rule's view of an operation. Inputs are fetched or recomputed on demand.

    Attributes:
        replay: the pass that the operation belongs to.
        operation: the operation in the traced graph. Its tensors have no values here.
        type: TensorFlow's name of the operation.
        shapes: the shapes of the inputs.
    """

    def __init__(self, replay: Pass, operation: Operation) -> None:
        self.replay = replay
        self.operation = operation
        self.type: str = operation.type
        self.shapes: list[tuple[int, ...]] = [tuple(tensor.shape) for tensor in operation.inputs]

    def __getitem__(self, index: int) -> Tensor:
        """Return an input's value."""
        return self.replay.value(self.operation.inputs[index])

    @property
    def inputs(self) -> list[Tensor]:
        """All inputs' values."""
        return [self[index] for index in range(len(self.shapes))]

    @property
    def output(self) -> Tensor:
        """The first output's value."""
        return self.replay.value(self.operation.outputs[0])

    def attribute(self, name: str) -> Any:
        """Return an option of the operation; text comes as str."""
        value = self.operation.get_attr(name)
        return value.decode() if isinstance(value, bytes) else value

    def constant(self, index: int) -> Any:
        """Return an input that is known when the model is built, as a NumPy array.

        Raises:
            UnsupportedOperationError: the input depends on the data.
        """
        tensor = self.operation.inputs[index]
        value = tf.get_static_value(tensor)
        if value is not None:
            return value

        def compute() -> Tensor:
            return self.replay.without_variables().value(tensor)

        try:
            with tf.init_scope():
                return tf.function(compute, autograph=False)().numpy()
        except LookupError as error:
            raise self.rejection("a shape, axis or index depends on the data") from error

    def parts(self, index: int) -> Sequence[Part]:
        """Return the parts that a weight is stored in. The result is empty if it is not split, or has other uses."""
        program = self.replay.program
        tensor = self.operation.inputs[index]
        if tensor.op.type != READ_VARIABLE_OPERATION or self.replay.split is None or len(program.uses[tensor.name]) > 1:
            return []
        return self.replay.split(program.slot(tensor.op))

    def rejection(self, reason: str) -> UnsupportedOperationError:
        """Return the exception to raise if a rule does not support an option."""
        return unsupported(self.operation, reason)
