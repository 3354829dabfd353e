"""Find the operations that the TFLite converter rejects, before it converts the whole model.

Tests convert every operation that has a rule. A model may use any other where no gradient passes, such as on its input.
One of each type is converted alone, which takes a moment where the whole model takes minutes.
"""

from __future__ import annotations

import re
from typing import Any

import tensorflow as tf

from fleetfed.models.assembly.problems import UnsupportedOperationError, unsupported
from fleetfed.models.builder.environment import quiet_converter
from fleetfed.models.builder.replay import copied
from fleetfed.models.builder.rules import BACKWARD, FORWARD
from fleetfed.models.builder.trace import READ, Program

Tensor = Any


def named_in(message: str) -> list[str]:
    """Return the types of operations that an error of the converter names."""
    return sorted(set(re.findall(r"'tf\.(\w+)' op is neither", message)))


def rejected_operations(program: Program) -> list[UnsupportedOperationError]:
    """Find the operations without a rule that the converter would reject."""
    has_rule = {READ, *BACKWARD, *FORWARD}
    asked = {}
    for operation in program.operations:
        if operation.type not in has_rule and any(tensor.name in program.data for tensor in operation.outputs):
            asked[operation.type] = operation
    if not asked:
        return []
    known = {}
    specs = {}
    for operation in asked.values():
        for tensor in operation.inputs:
            value = tf.get_static_value(tensor)
            if value is None:
                specs[tensor.name] = tf.TensorSpec(tensor.shape, tensor.dtype)
            else:
                known[tensor.name] = value

    def each_once(*feeds: Tensor) -> list[Tensor]:
        values = known | dict(zip(specs, feeds, strict=True))
        outputs: list[Tensor] = []
        for operation in asked.values():
            inputs = [tf.convert_to_tensor(values[tensor.name]) for tensor in operation.inputs]
            outputs.extend(copied(operation, inputs))
        return outputs

    function = tf.function(each_once, autograph=False).get_concrete_function(*specs.values())
    converter = tf.lite.TFLiteConverter.from_concrete_functions([function], tf.Module())
    converter.target_spec.supported_ops = [tf.lite.OpsSet.TFLITE_BUILTINS]
    try:
        with quiet_converter():
            converter.convert()
    # TensorFlow has no public name for what its converter raises.
    except Exception as error:  # noqa: BLE001
        found = []
        for name in named_in(str(error)):
            if name in asked:
                rejection = unsupported(asked[name], "TFLite has no such operation")
                rejection.forwards = True
                found.append(rejection)
        return found
    return []
