"""Find the operations that the TFLite converter rejects, before it converts the whole model.

Tests convert every operation that has a rule. A model may use other operations where no gradient passes, such as on its
input. This module converts one operation of each such type, which is quick. The whole model takes minutes.
"""

from __future__ import annotations

import re
from typing import Any

import tensorflow as tf

from fleetfed.models.assembly.problems import UnsupportedOperationError, unsupported
from fleetfed.models.builder.environment import quiet_converter
from fleetfed.models.builder.replay import copy_operation
from fleetfed.models.builder.rules import BACKWARD_RULES, FORWARD_RULES
from fleetfed.models.builder.trace import READ_VARIABLE_OPERATION, Program

Tensor = Any


def operations_named_in(message: str) -> list[str]:
    """Return the types of operations that an error of the converter names."""
    return sorted(set(re.findall(r"'tf\.(\w+)' op is neither", message)))


def rejected_operations(program: Program) -> list[UnsupportedOperationError]:
    """Find the operations without a rule that the converter would reject."""
    has_rule = {READ_VARIABLE_OPERATION, *BACKWARD_RULES, *FORWARD_RULES}
    unchecked = {}
    for operation in program.operations:
        if operation.type not in has_rule and any(tensor.name in program.data for tensor in operation.outputs):
            unchecked[operation.type] = operation
    if not unchecked:
        return []
    constants = {}
    specs = {}
    for operation in unchecked.values():
        for tensor in operation.inputs:
            value = tf.get_static_value(tensor)
            if value is None:
                specs[tensor.name] = tf.TensorSpec(tensor.shape, tensor.dtype)
            else:
                constants[tensor.name] = value

    def run_operations(*feeds: Tensor) -> list[Tensor]:
        values = constants | dict(zip(specs, feeds, strict=True))
        outputs: list[Tensor] = []
        for operation in unchecked.values():
            inputs = [tf.convert_to_tensor(values[tensor.name]) for tensor in operation.inputs]
            outputs.extend(copy_operation(operation, inputs))
        return outputs

    function = tf.function(run_operations, autograph=False).get_concrete_function(*specs.values())
    converter = tf.lite.TFLiteConverter.from_concrete_functions([function], tf.Module())
    converter.target_spec.supported_ops = [tf.lite.OpsSet.TFLITE_BUILTINS]
    try:
        with quiet_converter():
            converter.convert()
    # TensorFlow has no public name for what its converter raises.
    except Exception as error:  # noqa: BLE001
        rejections = []
        for name in operations_named_in(str(error)):
            if name in unchecked:
                rejection = unsupported(unchecked[name], "TFLite has no such operation")
                rejection.forwards = True
                rejections.append(rejection)
        return rejections
    return []
