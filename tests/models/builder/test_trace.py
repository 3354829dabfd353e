"""A program holds the operations that a function needs, and knows where data and gradients flow."""

from __future__ import annotations

from typing import Any

from fleetfed_testing.gradient_cases import MARKS, tf

from fleetfed.models.builder.trace import READ_VARIABLE_OPERATION, Program

pytestmark = MARKS
SPECS = [tf.TensorSpec((2, 3))]


def types(program: Program) -> list[str]:
    return [operation.type for operation in program.operations if operation.type != "Identity"]


def among(program: Program, names: Any) -> list[bool]:
    return [output.name in names for output in program.outputs]


def test_unused_operations_are_dropped_and_assignments_are_kept() -> None:
    last = tf.Variable(tf.zeros((2, 3)))

    def function(x: Any) -> list[Any]:
        tf.cos(x)
        last.assign(tf.exp(x), read_value=False)
        return [tf.sin(x)]

    assert types(Program(function, [last], SPECS)) == ["Exp", "AssignVariableOp", "Sin"]


def test_gradients_flow_from_trained_weights_and_marked_inputs() -> None:
    frozen, trained = tf.Variable(2.0), tf.Variable(3.0)
    program = Program(
        lambda x: [x * frozen, x * trained, tf.floor(x * trained), tf.sin(trained)], [frozen, trained], SPECS, [1]
    )
    assert [
        program.slot(operation) for operation in program.operations if operation.type == READ_VARIABLE_OPERATION
    ] == [0, 1, 1, 1]
    assert among(program, program.data) == [True, True, True, False]
    assert among(program, program.active) == [False, True, False, True]
    assert among(program, program.activate([True]).active) == [True, True, False, True]


def test_axis_with_the_same_size_as_the_batch_is_not_treated_as_batched() -> None:
    program = Program(lambda x: [tf.sin(x), tf.reduce_sum(x, 0)], [], [tf.TensorSpec((3, 3))])
    assert among(program, program.batched) == [True, False]


def test_a_nested_function_is_traced_in_place() -> None:
    original = tf.function
    assert types(Program(lambda x: [tf.function(tf.sin, jit_compile=True)(x)], [], SPECS)) == ["Sin"]
    assert tf.function is original
