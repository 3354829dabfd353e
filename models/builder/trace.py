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

READ = "ReadVariableOp"
RANDOM = frozenset({"StatelessRandomUniformV2", "StatelessRandomUniformIntV2", "StatelessRandomNormalV2"})
FLAT = frozenset(
    {"StopGradient", "Sign", "Floor", "FloorDiv", "Ceil", "Round", "Rint", "ZerosLike", "OnesLike", "Shape"}
)
"""Operations whose results do not change with a small change of their inputs: no gradient passes them."""
_CARRIERS = frozenset({tf.variant, tf.resource, tf.complex64})
"""Types of values that hold other ones, such as a loop's lists: a gradient flows through these too."""
_FUNCTION = tf.function  # `_in_place` replaces TensorFlow's own while a model is traced.


class Program:
    """The operations between inputs, weights and outputs of a function, in order.

    Attributes:
        operations: those that the outputs and the assignments need. Seeds of random numbers are dropped here.
        inputs: names of the inputs, then of what is captured.
        captured: tensors of an outer graph that the function takes without an argument.
        constants: by name, what the function takes from outside of any graph.
        variables: those that it may read or assign.
        outputs: tensors of the traced graph.
        uses: by a tensor's name, the operations that it goes into.
        data: names of the tensors that depend on more than trained weights: for example on inputs or random numbers.
        active: names of the tensors that a gradient flows through.
        trainable: indices of the variables to be trained.
        specs: `tf.TensorSpec` of each input that is not captured.
        scans: recurrent layers, by the name of the function whose call stands for each.
    """

    _whole: Program | None = None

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
            variables: those that it may read or assign; from here on they are known by their index.
            specs: `tf.TensorSpec` of each input.
            trainable: indices of the variables whose gradients are wanted.
        """
        trainable = frozenset(trainable)

        def nested(body: Callable[..., Sequence[Tensor]], specs: Sequence[Any]) -> Program:
            return Program(body, variables, specs, trainable)

        with recurrent.rolled(nested) as self.scans, _in_place():
            concrete = _FUNCTION(function, autograph=False).get_concrete_function(*specs)
        self._function = function
        self.specs = specs
        self.variables = variables
        handles = {id(variable.handle): index for index, variable in enumerate(variables)}
        graph = concrete.graph
        self._alive = concrete  # The graph lives as long as this.
        slots = {inner.name: handles[id(outer)] for outer, inner in graph.captures if id(outer) in handles}
        others = [pair for pair in graph.captures if pair[1].name not in slots]
        self.constants = {inner.name: outer for outer, inner in others if not tf.is_symbolic_tensor(outer)}
        taken = [(outer, inner) for outer, inner in others if inner.name not in self.constants]
        self.captured = [outer for outer, _ in taken]
        inputs = [*graph.inputs[: len(specs)], *(inner for _, inner in taken)]
        self._set_up(graph, inputs, list(graph.structured_outputs), slots, trainable)

    def called(self, name: str) -> Program:
        """Return the program of a function that an operation calls, such as a branch of `tf.cond`."""
        program = Program.__new__(Program)
        program._alive, inputs, outputs = functions.rebuild(name, self.functions)
        program.functions = self.functions
        program.scans = self.scans
        program.constants = {}
        program._set_up(program._alive, inputs, outputs, {}, frozenset())
        return program

    def before(self, names: Sequence[str]) -> Program:
        """Return the part that computes these tensors from the same inputs."""
        part = copy.copy(self)
        tensors = self.tensors
        part.outputs = [tensors[name] for name in names]
        part.operations = part._needed([op for op in self.operations if op.outputs])
        return part

    def after(self, names: Sequence[str]) -> Program:
        """Return the part that is left if these tensors are given, as further inputs."""
        part = copy.copy(self)
        part._whole = self
        part.inputs = [*self.inputs, *names]
        part.operations = part._needed(self.operations)
        return part

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The results of the operations, in order and by name."""
        return {tensor.name: tensor for operation in self.operations for tensor in operation.outputs}

    @property
    def taken(self) -> set[str]:
        """Names of the tensors that an operation reads, or that the program returns."""
        read = (tensor for op in self.operations if op.type not in RANDOM for tensor in op.inputs)
        return {tensor.name for tensor in (*read, *self.outputs)}

    @cached_property
    def functions(self) -> dict[str, functions.Definition]:
        """Definitions of the functions that the operations call, by their names."""
        return functions.definitions(self._alive.graph)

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
        self.operations = self._needed(graph.get_operations())
        assigned = {self.slot(op) for op in self.operations if op.type.startswith("Assign")}
        # A moving statistic has changed by the backward pass, so its value is kept like data-dependent ones.
        self.data = {op.outputs[0].name for op in self.operations if op.type == READ and self.slot(op) in assigned}
        self.data.update(self.inputs)
        self.uses: dict[str, list[Operation]] = {}
        for operation in self.operations:
            for tensor in operation.inputs:
                self.uses.setdefault(tensor.name, []).append(operation)
            if operation.type in RANDOM or any(tensor.name in self.data for tensor in operation.inputs):
                self.data.update(tensor.name for tensor in operation.outputs)
        self.activate([False] * len(inputs))

    def _needed(self, every: Sequence[Operation]) -> list[Operation]:
        given = set(self.inputs)
        todo = [tensor.op for tensor in self.outputs if tensor.name not in given]
        todo += [op for op in every if op.type.startswith("Assign") and self.slot(op) >= 0]
        needed = set()
        while todo:
            operation = todo.pop()
            if operation not in needed:
                needed.add(operation)
                if operation.type not in RANDOM:
                    todo += [tensor.op for tensor in operation.inputs if tensor.name not in given]
        return [op for op in every if op in needed and op.type != "Placeholder"]

    def activate(self, inputs: Iterable[bool]) -> Program:
        """Find what gradients flow through: all that depends on a trained weight, or on an input marked here."""
        self.active = {name for name, wanted in zip(self.inputs, inputs, strict=True) if wanted}
        for operation in self.operations:
            if operation.type == READ:
                if self.slot(operation) in self.trainable:
                    self.active.add(operation.outputs[0].name)
            elif operation.type not in FLAT and self.is_active(operation.inputs):
                self.active.update(
                    tensor.name for tensor in operation.outputs if tensor.dtype.is_floating or tensor.dtype in _CARRIERS
                )
        return self

    def is_active(self, tensors: Iterable[Tensor]) -> bool:
        """Return whether a gradient flows through any of these tensors."""
        return any(tensor.name in self.active for tensor in tensors)

    def slot(self, operation: Operation) -> int:
        """Return the index of the variable that an operation reads or assigns; -1 for one that is not among ours."""
        return self._slots.get(operation.inputs[0].name, -1)

    @cached_property
    def batched(self) -> Collection[str]:
        """Names of the tensors whose first axis holds the examples, which a second trace with one more shows."""
        if self._whole is not None:
            return self._whole.batched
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
def _in_place() -> Iterator[None]:
    """Trace functions within the model in place, such as the one that Keras wraps a grouped convolution in."""

    def plain(body: Any = None, **_: Any) -> Any:
        return body or (lambda body: body)

    original = tf.function
    tf.function = plain
    try:
        yield
    finally:
        tf.function = original
