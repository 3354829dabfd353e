"""Find out whether a model rescales an input before its first layer with weights.

It may do that with a layer, a lambda or plain arithmetic. So the model is run up to that layer, on inputs of 0 and 1.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any, Final

import keras
import numpy as np
import tensorflow as tf

from fleetfed.models.builder.interface import Interface
from fleetfed.models.builder.programs import Programs
from fleetfed.shared.model.card import Input, Scaling
from fleetfed.shared.model.pixels import UNIT_PIXEL_RANGE, UNKNOWN_PIXEL_RANGE

Tensor = Any

_WEIGHTED_OPERATION_PATTERN: Final = re.compile(r"MatMul|Conv|Einsum|While|TensorList|PartitionedCall")
_NORMALIZATION_OPERATION_PATTERN: Final = re.compile(r"Rsqrt|FusedBatchNorm")
"""Operations of batch and layer normalization, which adapt to any scale."""
_MIN_INPUT_GAIN_DEEMED_UNSCALED: Final = 0.25
_MAX_INPUT_GAIN_DEEMED_UNSCALED: Final = 8.0
"""A gain between these limits indicates a model for values around 1. ImageNet's standardization has a gain of 4.5."""
_MAX_INPUT_OFFSET_DEEMED_UNSCALED: Final = 10.0


def scaled_inputs(programs: Programs, *, is_trained: bool) -> list[Input]:
    """Return a model's inputs with their scaling. A trained model that does not rescale has an unknown pixel range."""
    interface = programs.interface
    looked_up = programs.takes_integers()
    inputs = []
    for model_input, scaling, is_looked_up in zip(interface.inputs, find_scalings(interface), looked_up, strict=True):
        described = replace(model_input, scaling=Scaling.RAW if is_looked_up else scaling)
        if is_trained and described.pixel_rule == UNIT_PIXEL_RANGE:
            described = replace(described, pixels=UNKNOWN_PIXEL_RANGE)
        inputs.append(described)
    return inputs


def find_scalings(interface: Interface) -> list[Scaling]:
    """Return how the model treats each of its inputs."""
    specs = interface.feeds(2)
    traced = tf.compat.v1.wrap_function(lambda *feeds: keras.tree.flatten(interface.call(feeds, training=False)), specs)
    feeds = traced.inputs[: len(specs)]
    scalings = []
    for feed in feeds:
        weighted_inputs = _before_weights(traced.graph, feed) if feed.dtype.is_floating else []
        if not weighted_inputs:
            scalings.append(Scaling.NONE)
            continue
        preprocessing = traced.prune(feeds, weighted_inputs)
        values = [np.zeros(tensor.shape, tensor.dtype.as_numpy_dtype) for tensor in feeds]
        at_zero = _run(preprocessing, values)
        at_one = _run(
            preprocessing, [value + 1 if tensor is feed else value for tensor, value in zip(feeds, values, strict=True)]
        )
        normalizes = any(
            _NORMALIZATION_OPERATION_PATTERN.search(operation.type)
            for operation in preprocessing.graph.get_operations()
        )
        scalings.append(_classify_scaling(at_zero, at_one, normalizes=normalizes))
    return scalings


def _before_weights(graph: Any, feed: Tensor) -> list[Tensor]:
    """Return the tensors, derived from an input, that feed the first operations with weights."""
    before_weights = {feed.name}
    after_weights = set()
    ends = []
    for operation in graph.get_operations():
        outputs = {tensor.name for tensor in operation.outputs if tensor.dtype.is_floating or tensor.dtype.is_complex}
        reached = [tensor for tensor in operation.inputs if tensor.name in before_weights]
        if _WEIGHTED_OPERATION_PATTERN.search(operation.type):
            ends += [tensor for tensor in reached if tensor.dtype.is_floating]
            after_weights |= outputs
        elif any(tensor.name in after_weights for tensor in operation.inputs):
            after_weights |= outputs
        elif reached:
            before_weights |= outputs
    return ends


def _run(preprocessing: Any, values: list[Any]) -> Any:
    return np.concatenate([np.ravel(output).astype(np.float64) for output in preprocessing(*map(tf.constant, values))])


def _classify_scaling(at_zero: Any, at_one: Any, *, normalizes: bool) -> Scaling:
    # Layer normalization gives the same output for any constant input, up to rounding.
    changed = np.isfinite(at_zero + at_one) & (np.abs(at_one - at_zero) > (1e-4 if normalizes else 0))
    if not changed.any():
        return Scaling.OTHER
    gain = np.abs(at_one - at_zero)[changed]
    offset = np.abs(at_zero)[changed]
    if ((gain < _MIN_INPUT_GAIN_DEEMED_UNSCALED) | (offset > _MAX_INPUT_OFFSET_DEEMED_UNSCALED * gain)).all():
        return Scaling.RAW
    is_unscaled = (
        (gain >= _MIN_INPUT_GAIN_DEEMED_UNSCALED)
        & (gain <= _MAX_INPUT_GAIN_DEEMED_UNSCALED)
        & (offset <= _MAX_INPUT_OFFSET_DEEMED_UNSCALED)
    )
    return Scaling.NONE if is_unscaled.all() and not normalizes else Scaling.OTHER
