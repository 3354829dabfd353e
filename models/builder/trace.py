"""Trace a function of a Keras model into a list of TensorFlow operations."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any

import tensorflow as tf

from fleetfed.models.builder import functions, recurrent

Tensor = Any
Operation = Any

READ_VARIABLE_OPERATION = "ReadVariableOp"
RANDOM_OPERATIONS = frozenset({"StatelessRandomUniformV2", "StatelessRandomUniformIntV2", "StatelessRandomNormalV2"})
ZERO_GRADIENT_OPERATIONS = frozenset(
    {"StopGradient", "Sign", "Floor", "FloorDiv", "Ceil", "Round", "Rint", "ZerosLike", "OnesLike", "Shape"}
)
"""A small change of their inputs does not change their results, so no gradient passes through them."""
_CONTAINER_DTYPES = frozenset({tf.variant, tf.resource, tf.complex64})
"""Values of these types hold other values, such as a loop's lists, so gradients flow through them too."""
_ORIGINAL_TF_FUNCTION = tf.function  # `_inline_functions` replaces `tf.function` while a model is traced.


class Program:
    """The operations between inputs, weights and outputs of a function, in order.

    Attributes:
        operations: the operations that the outputs and the assignments need. Random seeds are dropped.
        inputs: names of the inputs, followed by those of the captured tensors.
        captured: tensors of an outer graph that the function uses without receiving them as arguments.
        constants: the values that the function captures from outside of any graph, by name.
        variables: the variables that the function may read or assign.
        outputs: tensors of the traced graph.
        uses: the operations that consume each tensor, by the tensor's name.
        data: names of the tensors that depend on more than trained weights: for example on inputs or random numbers.
        active: names of the tensors that a gradient flows through.
        trainable: indices of the variables to be trained.
        specs: `tf.TensorSpec` of each input that is not captured.
        scans: recurrent layers, by the name of the placeholder function that represents each.
    """

    _full_program: Program | None = None

    def __init__(
        self,
        function: Callable[..., Sequence[Tensor]],
        variables: Sequence[Any],
        specs: Sequence[Any],
        trainable: Iterable[int] = (),
    ) -> None:
        """Trace a function.

        Args:
            function: takes a tensor per spec and returns a list of tensors.
            variables: the variables that the function may read or assign. They are identified by their index afterward.
            specs: `tf.TensorSpec` of each input.
            trainable: indices of the variables whose gradients are wanted.
        """
        trainable = frozenset(trainable)

        def nested(body: Callable[..., Sequence[Tensor]], specs: Sequence[Any]) -> Program:
            return Program(body, variables, specs, trainable)

        with recurrent.chunked_rnn(nested) as self.scans, _inline_functions():
            concrete = _ORIGINAL_TF_FUNCTION(function, autograph=False).get_concrete_function(*specs)
        self._function = function
        self.specs = specs
        self.variables = variables
        handles = {id(variable.handle): index for index, variable in enumerate(variables)}
        graph = concrete.graph
        self._graph_owner = concrete  # This reference keeps the graph alive.
        slots = {inner.name: handles[id(outer)] for outer, inner in graph.captures if id(outer) in handles}
        others = [pair for pair in graph.captures if pair[1].name not in slots]
        self.constants = {inner.name: outer for outer, inner in others if not tf.is_symbolic_tensor(outer)}
        symbolic_captures = [(outer, inner) for outer, inner in others if inner.name not in self.constants]
        self.captured = [outer for outer, _ in symbolic_captures]
        inputs = [*graph.inputs[: len(specs)], *(inner for _, inner in symbolic_captures)]
        self._set_up(graph, inputs, list(graph.structured_outputs), slots, trainable)

    def called(self, name: str) -> Program:
        """Return the program of a function that an operation calls, such as a branch of `tf.cond`."""
        program = Program.__new__(Program)
        program._graph_owner, inputs, outputs = functions.rebuild(name, self.functions)
        program.functions = self.functions
        program.scans = self.scans
        program.constants = {}
        program._set_up(program._graph_owner, inputs, outputs, {}, frozenset())
        return program

    def before(self, names: Sequence[str]) -> Program:
        """Return the part that computes these tensors from the same inputs."""
        part = copy.copy(self)
        tensors = self.tensors
        part.outputs = [tensors[name] for name in names]
        part.operations = part._needed_operations([op for op in self.operations if op.outputs])
        return part

    def after(self, names: Sequence[str]) -> Program:
        """Return the part that remains if these tensors become additional inputs."""
        part = copy.copy(self)
        part._full_program = self
        part.inputs = [*self.inputs, *names]
        part.operations = part._needed_operations(self.operations)
        return part

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The results of the operations, in order and by name."""
        return {tensor.name: tensor for operation in self.operations for tensor in operation.outputs}

    @property
    def consumed_tensors(self) -> set[str]:
        """Names of the tensors that an operation reads, or that the program returns."""
        read = (tensor for op in self.operations if op.type not in RANDOM_OPERATIONS for tensor in op.inputs)
        return {tensor.name for tensor in (*read, *self.outputs)}

    @cached_property
    def functions(self) -> dict[str, functions.Definition]:
        """Definitions of the functions that the operations call, by their names."""
        return functions.definitions(self._graph_owner.graph)

    def _set_up(
        self,
        graph: Any,
        inputs: Sequence[Tensor],
        outputs: Sequence[Tensor],
        slots: dict[str, int],
        trainable: frozenset[int],
    ) -> None:
        self._slots = slots
        self.inputs = [tensor.name for tensor in inputs]
        self.outputs = outputs
        self.trainable = trainable
        self.operations = self._needed_operations(graph.get_operations())
        assigned = {self.slot(op) for op in self.operations if op.type.startswith("Assign")}
        # A moving statistic is overwritten before the backward pass, so its old value is kept as if it were data.
        self.data = {
            op.outputs[0].name
            for op in self.operations
            if op.type == READ_VARIABLE_OPERATION and self.slot(op) in assigned
        }
        self.data.update(self.inputs)
        self.uses: dict[str, list[Operation]] = {}
        for operation in self.operations:
            for tensor in operation.inputs:
                self.uses.setdefault(tensor.name, []).append(operation)
            if operation.type in RANDOM_OPERATIONS or any(tensor.name in self.data for tensor in operation.inputs):
                self.data.update(tensor.name for tensor in operation.outputs)
        self.activate([False] * len(inputs))

    def _needed_operations(self, operations: Sequence[Operation]) -> list[Operation]:
        input_names = set(self.inputs)
        todo = [tensor.op for tensor in self.outputs if tensor.name not in input_names]
        todo += [op for op in operations if op.type.startswith("Assign") and self.slot(op) >= 0]
        needed = set()
        while todo:
            operation = todo.pop()
            if operation not in needed:
                needed.add(operation)
                if operation.type not in RANDOM_OPERATIONS:
                    todo += [tensor.op for tensor in operation.inputs if tensor.name not in input_names]
        return [op for op in operations if op in needed and op.type != "Placeholder"]

    def activate(self, inputs: Iterable[bool]) -> Program:
        """Mark the tensors that gradients flow through: those that depend on a trained weight or a selected input."""
        self.active = {name for name, is_selected in zip(self.inputs, inputs, strict=True) if is_selected}
        for operation in self.operations:
            if operation.type == READ_VARIABLE_OPERATION:
                if self.slot(operation) in self.trainable:
                    self.active.add(operation.outputs[0].name)
            elif operation.type not in ZERO_GRADIENT_OPERATIONS and self.is_active(operation.inputs):
                self.active.update(
                    tensor.name
                    for tensor in operation.outputs
                    if tensor.dtype.is_floating or tensor.dtype in _CONTAINER_DTYPES
                )
        return self

    def is_active(self, tensors: Iterable[Tensor]) -> bool:
        """Return whether a gradient flows through any of these tensors."""
        return any(tensor.name in self.active for tensor in tensors)

    def slot(self, operation: Operation) -> int:
        """Return the index of the variable that an operation reads or assigns, or -1 if it is not in `variables`."""
        return self._slots.get(operation.inputs[0].name, -1)

    @cached_property
    def batched(self) -> Collection[str]:
        """Names of the tensors whose first axis is the batch. A second trace with a larger batch reveals them."""
        if self._full_program is not None:
            return self._full_program.batched
        larger = [
            tf.TensorSpec((spec.shape[0] + 1, *spec.shape[1:]), spec.dtype) if spec.shape.rank else spec
            for spec in self.specs
        ]
        other = Program(self._function, self.variables, larger, self.trainable)
        inputs = {name for name, spec in zip(self.inputs, self.specs, strict=False) if spec.shape.rank}
        return inputs | {
            tensor.name
            for operation, twin in zip(self.operations, other.operations, strict=True)
            for tensor, grown in zip(operation.outputs, twin.outputs, strict=True)
            if tensor.shape[:1] != grown.shape[:1]
        }


@contextlib.contextmanager
def _inline_functions() -> Iterator[None]:
    """Inline the `tf.function` calls within the model, such as the one around a grouped convolution in Keras."""

    def undecorated(body: Any = None, **_: Any) -> Any:
        return body or (lambda body: body)

    original = tf.function
    tf.function = undecorated
    try:
        yield
    finally:
        tf.function = original
