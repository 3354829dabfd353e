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
from fleetfed.shared.model.pixels import UNIT, UNKNOWN

Tensor = Any

_USES_WEIGHTS: Final = re.compile(r"MatMul|Conv|Einsum|While|TensorList|PartitionedCall")
_NORMALIZES: Final = re.compile(r"Rsqrt|FusedBatchNorm")
"""Operations of batch and layer normalization, which adapt to any scale."""
_MIN_GAIN: Final = 0.25
_MAX_GAIN: Final = 8.0
"""Gains between these two are those of a model for values around 1; ImageNet's standardization has 4.5."""
_MAX_OFFSET: Final = 10.0


def scaled_inputs(programs: Programs) -> list[Input]:
    """Return a model's inputs with their scaling. A trained model that does not rescale has an unknown pixel range."""
    interface = programs.interface
    is_trained = _has_trained_layer(interface.model)
    looked_up = programs.takes_whole_numbers()
    inputs = []
    for each, scaling, is_looked_up in zip(interface.inputs, find_scalings(interface), looked_up, strict=True):
        described = replace(each, scaling=Scaling.RAW if is_looked_up else scaling)
        if is_trained and described.pixel_rule == UNIT:
            described = replace(described, pixels=UNKNOWN)
        inputs.append(described)
    return inputs


def _has_trained_layer(model: Any) -> bool:
    """Return whether any layer has left its initial state, as a pretrained base under a new head has."""
    offsets = (np.asarray(each) for each in model.weights if each.name in ("bias", "beta", "moving_mean"))
    # An LSTM's bias starts with two different values.
    return any(len(np.unique(each)) > 2 for each in offsets)


def find_scalings(interface: Interface) -> list[Scaling]:
    """Return how the model treats each of its inputs."""
    specs = interface.feeds(2)
    traced = tf.compat.v1.wrap_function(lambda *feeds: keras.tree.flatten(interface.call(feeds, training=False)), specs)
    feeds = traced.inputs[: len(specs)]
    found = []
    for feed in feeds:
        ends = _before_weights(traced.graph, feed) if feed.dtype.is_floating else []
        if not ends:
            found.append(Scaling.NONE)
            continue
        front = traced.prune(feeds, ends)
        values = [np.zeros(each.shape, each.dtype.as_numpy_dtype) for each in feeds]
        at_zero = _run(front, values)
        at_one = _run(front, [value + 1 if each is feed else value for each, value in zip(feeds, values, strict=True)])
        normalizes = any(_NORMALIZES.search(operation.type) for operation in front.graph.get_operations())
        found.append(_judge(at_zero, at_one, normalizes=normalizes))
    return found


def _before_weights(graph: Any, feed: Tensor) -> list[Tensor]:
    """Return the tensors in which an input first meets weights."""
    early = {feed.name}
    late = set()
    ends = []
    for operation in graph.get_operations():
        outputs = {tensor.name for tensor in operation.outputs if tensor.dtype.is_floating or tensor.dtype.is_complex}
        reached = [tensor for tensor in operation.inputs if tensor.name in early]
        if _USES_WEIGHTS.search(operation.type):
            ends += [tensor for tensor in reached if tensor.dtype.is_floating]
            late |= outputs
        elif any(tensor.name in late for tensor in operation.inputs):
            late |= outputs
        elif reached:
            early |= outputs
    return ends


def _run(front: Any, values: list[Any]) -> Any:
    return np.concatenate([np.ravel(each).astype(np.float64) for each in front(*map(tf.constant, values))])


def _judge(at_zero: Any, at_one: Any, *, normalizes: bool) -> Scaling:
    # Layer normalization gives the same output for any constant input, up to rounding.
    changed = np.isfinite(at_zero + at_one) & (np.abs(at_one - at_zero) > (1e-4 if normalizes else 0))
    if not changed.any():
        return Scaling.OTHER
    gain = np.abs(at_one - at_zero)[changed]
    offset = np.abs(at_zero)[changed]
    if ((gain < _MIN_GAIN) | (offset > _MAX_OFFSET * gain)).all():
        return Scaling.RAW
    plain = (gain >= _MIN_GAIN) & (gain <= _MAX_GAIN) & (offset <= _MAX_OFFSET)
    return Scaling.NONE if plain.all() and not normalizes else Scaling.OTHER
