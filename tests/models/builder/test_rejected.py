"""Operations without a rule are tried on the converter before the model is converted."""

from __future__ import annotations

from typing import Any

from fleetfed_testing.gradient_cases import MARKS, tf

from fleetfed.models.builder.rejected import operations_named_in, rejected_operations
from fleetfed.models.builder.trace import Program

pytestmark = MARKS


def rejected(function: Any) -> list[tuple[str, bool]]:
    program = Program(lambda x: [function(x)], [], [tf.TensorSpec((2, 3))])
    return [(error.operation, error.forwards) for error in rejected_operations(program)]


def test_only_the_operation_that_tflite_lacks_is_reported() -> None:
    assert rejected(lambda x: tf.math.digamma(tf.floor(x))) == [("Digamma", True)]


def test_a_builtin_without_a_rule_is_accepted() -> None:
    assert rejected(tf.floor) == []


def test_an_operation_on_constants_is_not_reported() -> None:
    assert rejected(lambda x: x * tf.math.digamma(2.0)) == []


def test_each_operation_in_an_error_is_named_once() -> None:
    lines = [f"error: 'tf.{name}' op is neither a custom op nor a flex op" for name in ("Qr", "FFT2D", "Qr")]
    assert operations_named_in("\n".join([*lines, "note: called from 'tf.PartitionedCall'"])) == ["FFT2D", "Qr"]
