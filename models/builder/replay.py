"""Replay a traced program inside the function that is being built, forward and then backward.

Control dependencies keep the file's operations in the order in which they are emitted here. That order decides how much
memory a device needs: a gradient is emitted after the last read of its weight, and is freed after the update.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import tensorflow as tf

from fleetfed.models.assembly.problems import UnsupportedOperationError, unsupported
from fleetfed.models.builder.node import Node, Part
from fleetfed.models.builder.noise import UniformNoise
from fleetfed.models.builder.rules import BACKWARD_RULES, FORWARD_RULES
from fleetfed.models.builder.rules.table import as_list
from fleetfed.models.builder.trace import READ_VARIABLE_OPERATION, Program

Tensor = Any
Operation = Any

_RECOMPUTED_OPERATIONS = frozenset({"Mul", "AddV2", "Sub", "BiasAdd", "Relu", "Relu6"})
"""The backward pass recomputes the results of these cheap operations instead of keeping them in memory."""


def copy_operation(operation: Operation, inputs: Sequence[Tensor]) -> list[Tensor]:
    """Return the same operation on other inputs, in the graph that is being built."""
    copy = tf.compat.v1.get_default_graph().create_op(
        operation.type,
        inputs,
        [tensor.dtype for tensor in operation.outputs],
        attrs={name: value for name, value in operation.node_def.attr.items() if not name.startswith("_")},
        op_def=operation.op_def,
    )
    return list(copy.outputs)


def _no_variable(slot: int) -> Tensor:
    raise LookupError(slot)


class Replay:
    """One pass over a program inside the function that is being built."""

    def __init__(
        self,
        program: Program,
        read: Callable[[Any], Tensor],
        write: Callable[[Any, Tensor], Operation] | None = None,
        *,
        mask: Tensor | None = None,
        noise: UniformNoise | None = None,
        split: Callable[[Any], Sequence[Part]] | None = None,
        constant: bool = False,
    ) -> None:
        """Set up a pass.

        Args:
            program: what to replay.
            read: returns the current value of a variable by its index.
            write: assigns a variable (moving statistics) and returns the operation; None skips all assignments.
            mask: float32 of shape (1, batch). It is 1 / k for each of the k real examples, and 0 for the padding of a
                short batch. None if all examples count.
            noise: draws the random numbers for dropout; None in a program that needs none.
            split: returns the parts that a variable is stored in, or nothing if it is not split.
            constant: whether an export will turn the weights into constants, for which runtimes and accelerators have
                faster operations.
        """
        self.program = program
        self.read = read
        self.write = write
        self.mask = mask
        self._noise = noise
        self.split = split
        self.constant = constant
        self.saved: dict[str, Any] = {}
        """Values that a forward rule saves for its gradient, by the operation's name."""
        self._values: dict[str, Tensor] = {}
        self._last: Operation | None = None

    @property
    def noise(self) -> UniformNoise:
        """The random number source for dropout."""
        if self._noise is None:
            raise AssertionError("a program that uses random numbers requires the `noise` argument")
        return self._noise

    def within(self, program: Program, read: Callable[[Any], Tensor]) -> Replay:
        """Return a pass over a nested program, which an operation of this program calls."""
        return Replay(program, read, noise=self._noise, constant=self.constant)

    def without_variables(self) -> Replay:
        """Return a new pass over the same program, which raises `LookupError` where a value needs data or weights."""
        return Replay(self.program, _no_variable)

    def value(self, tensor: Tensor) -> Tensor:
        """Return the replayed tensor. Values that depend only on weights are recomputed, to save memory."""
        if tensor.name in self._values:
            return self._values[tensor.name]
        if tensor.name in self.program.constants:
            return tf.constant(self.program.constants[tensor.name].numpy())
        if tensor.op.type == "Placeholder":
            raise LookupError(tensor.name)
        self._emit(tensor.op)
        if tensor.name in self.program.data:
            return self._values[tensor.name]
        return [self._values.pop(output.name) for output in tensor.op.outputs][tensor.value_index]

    def forward(self, *feeds: Tensor) -> list[Tensor]:
        """Emit the program's operations and return its outputs; one feed per input."""
        program = self.program
        self._values = dict(zip(program.inputs, feeds, strict=True))
        for operation in program.operations:
            if operation.type.startswith("Assign") or any(t.name in program.data for t in operation.outputs):
                with self._in_order():
                    self._emit(operation)
                if operation.outputs:
                    self._last = self._values[operation.outputs[0].name].op
        return [self.value(tensor) for tensor in program.outputs]

    def backward(self, seeds: Sequence[Tensor | None], consume: Callable[..., Operation | None]) -> list[Tensor | None]:
        """Emit the backward pass from the outputs to the trained weights.

        Args:
            seeds: gradient of each output; None for one that does not count.
            consume: called as ``consume(variable, gradient)`` once per trained variable that the outputs depend on. For
                a split variable, it is called as ``consume(variable, gradient, part)`` once per part. Each call follows
                the variable's last use, so it may update the variable. It returns the operation that later operations
                must wait for.

        Returns:
            The gradient of each input; None where none was asked for (`Program.activate`).

        Raises:
            UnsupportedOperationError: an operation on the way has no rule, or an option that its rule does not cover.
        """
        program = self.program
        self._drop_recomputed_values()
        readers = self._readers()
        tensor_gradients: dict[str, Tensor] = {}
        for tensor, seed in zip(program.outputs, seeds, strict=True):
            if seed is not None:
                self._accumulate(tensor_gradients, tensor, seed)
        for operation in reversed(program.operations):
            if operation.type == READ_VARIABLE_OPERATION:
                continue
            incoming = [tensor_gradients.pop(tensor.name, None) for tensor in operation.outputs]
            if any(gradient is not None for gradient in incoming) and program.is_active(operation.inputs):
                self._backpropagate(operation, incoming, tensor_gradients, consume)
            self._emit_finished_gradients(operation, tensor_gradients, readers, consume)
            for tensor in operation.outputs:
                self._values.pop(tensor.name, None)
        return [tensor_gradients.get(name) for name in program.inputs]

    def _in_order(self) -> AbstractContextManager[Any]:
        """Order everything that is emitted now after everything emitted before."""
        context: AbstractContextManager[Any] = tf.control_dependencies([] if self._last is None else [self._last])
        return context

    def _emit(self, operation: Operation) -> None:
        if operation.type == READ_VARIABLE_OPERATION:
            if self.program.slot(operation) < 0:
                raise unsupported(operation, "it reads a variable that is not among the model's weights")
            outputs = [self.read(self.program.slot(operation))]
        elif operation.type.startswith("Assign"):
            if self.write is not None:
                self._last = self.write(self.program.slot(operation), self.value(operation.inputs[1]))
            return
        elif operation.type in FORWARD_RULES:
            outputs = as_list(FORWARD_RULES[operation.type](Node(self, operation)))
        else:
            outputs = self._copy(operation)
        self._values.update((tensor.name, value) for tensor, value in zip(operation.outputs, outputs, strict=True))

    def _copy(self, operation: Operation) -> list[Tensor]:
        if any(tensor.dtype in (tf.resource, tf.string) for tensor in (*operation.inputs, *operation.outputs)):
            raise unsupported(
                operation,
                "strings and lookup tables are not supported; encode them as numbers before they reach the model",
            )
        return copy_operation(operation, [self.value(tensor) for tensor in operation.inputs])

    def _drop_recomputed_values(self) -> None:
        outputs = {tensor.name for tensor in self.program.outputs}
        for operation in self.program.operations:
            if operation.type in _RECOMPUTED_OPERATIONS and operation.outputs[0].name not in outputs:
                self._values.pop(operation.outputs[0].name, None)

    def _readers(self) -> dict[Any, tuple[list[str], set[Operation]]]:
        """Return, by variable, the tensors that hold its value and the unvisited operations that use them."""
        readers: dict[Any, tuple[list[str], set[Operation]]] = {}
        for operation in self.program.operations:
            if operation.type == READ_VARIABLE_OPERATION and self.program.is_active(operation.outputs):
                name = operation.outputs[0].name
                names, users = readers.setdefault(self.program.slot(operation), ([], set()))
                names.append(name)
                users.update(self.program.uses.get(name, []))
        return readers

    def _accumulate(self, tensor_gradients: dict[str, Tensor], tensor: Tensor, gradient: Tensor) -> None:
        tensor_gradients[tensor.name] = (
            tensor_gradients[tensor.name] + gradient if tensor.name in tensor_gradients else gradient
        )

    def _backpropagate(
        self,
        operation: Operation,
        incoming: Sequence[Tensor | None],
        tensor_gradients: dict[str, Tensor],
        consume: Callable[..., Operation | None],
    ) -> None:
        """Add the gradients of one operation's inputs to ``tensor_gradients``."""
        node = Node(self, operation)
        if operation.type not in BACKWARD_RULES:
            raise node.rejection("its gradient is not implemented")
        with self._in_order():
            gradients = as_list(BACKWARD_RULES[operation.type](node, *incoming))
        for tensor, gradient in zip(operation.inputs, gradients, strict=True):
            if gradient is None or not self.program.is_active([tensor]):
                continue
            if isinstance(gradient, list):
                # For a split weight, each part is finished before the next begins.
                for part, make_gradient in enumerate(gradient):
                    with self._in_order():
                        self._last = consume(self.program.slot(tensor.op), make_gradient(), part) or self._last
                continue
            with self._in_order():
                self._accumulate(tensor_gradients, tensor, gradient() if callable(gradient) else gradient)
            self._last = tensor_gradients[tensor.name].op

    def _emit_finished_gradients(
        self,
        operation: Operation,
        tensor_gradients: dict[str, Tensor],
        readers: dict[Any, tuple[list[str], set[Operation]]],
        consume: Callable[..., Operation | None],
    ) -> None:
        """Emit the gradients of the variables that no other operation reads before this one."""
        for slot in dict.fromkeys(
            self.program.slot(t.op) for t in operation.inputs if t.op.type == READ_VARIABLE_OPERATION
        ):
            names, users = readers.get(slot, ([], set()))
            users.discard(operation)
            if not users and (
                contributions := [tensor_gradients.pop(name) for name in names if name in tensor_gradients]
            ):
                with self._in_order():
                    self._last = (
                        consume(slot, tf.add_n(contributions) if len(contributions) > 1 else contributions[0])
                        or self._last
                    )


class _Inspection(Replay):
    """A pass that records the operations that cannot be trained, and continues with zeros as their results."""

    def __init__(
        self,
        program: Program,
        read: Callable[[Any], Tensor],
        errors: list[UnsupportedOperationError],
        mask: Tensor | None = None,
    ) -> None:
        super().__init__(program, read, lambda *_: None, mask=mask, noise=UniformNoise(0.0))
        self._errors = errors

    def within(self, program: Program, read: Callable[[Any], Tensor]) -> Replay:
        return _Inspection(program, read, self._errors)

    def _emit(self, operation: Operation) -> None:
        if not self._attempt(operation, lambda: super(_Inspection, self)._emit(operation), forwards=True):
            self._values.update((tensor.name, _zeros(tensor)) for tensor in operation.outputs)

    def _backpropagate(
        self, operation: Operation, incoming: Any, tensor_gradients: dict[str, Tensor], consume: Any
    ) -> None:
        if not self._attempt(
            operation, lambda: super(_Inspection, self)._backpropagate(operation, incoming, tensor_gradients, consume)
        ):
            for tensor in operation.inputs:
                if self.program.is_active([tensor]) and tensor.name not in tensor_gradients:
                    tensor_gradients[tensor.name] = _zeros(tensor)

    def _attempt(self, operation: Operation, action: Callable[[], None], *, forwards: bool = False) -> bool:
        try:
            action()
        except UnsupportedOperationError as error:
            rejection = error
        except (LookupError, TypeError, ValueError, tf.errors.OpError) as error:
            rejection = unsupported(operation, str(error))
        else:
            return True
        rejection.forwards = forwards
        self._errors.append(rejection)
        return False


def _zeros(tensor: Tensor) -> Tensor:
    return tf.zeros([1 if size is None else size for size in tensor.shape], tensor.dtype)


def missing_rules(program: Program) -> list[UnsupportedOperationError]:
    """Find everything that prevents training a program, in one pass and without a conversion.

    Args:
        program: a program that was traced for training, with a fixed batch as the first axis of its first input.
    """
    errors: list[UnsupportedOperationError] = []

    def diagnose(*feeds: Tensor) -> None:
        def read(slot: int) -> Tensor:
            return _zeros(program.variables[slot])

        replay = _Inspection(program, read, errors, tf.ones([1, feeds[0].shape[0]]))
        outputs = replay.forward(*feeds)
        replay.backward([tf.ones_like(output) for output in outputs], lambda *_: None)

    tf.function(diagnose, autograph=False).get_concrete_function(*program.specs)
    return list({str(error): error for error in errors}.values())
