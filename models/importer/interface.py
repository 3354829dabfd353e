"""Describe a network's inputs and outputs for the card, and choose the task of each output.

- A softmax at the end, or integer targets with one axis less than the output: classification.
- Masks of class numbers, or of 0 and 1 for one logit per pixel: classification of each pixel.
- A sigmoid at the end: binary classification for a single unit, otherwise multi-label classification.
- An output with the shape of the only input is an autoencoder if the data has no target for it.
- Anything else, or non-integer targets: regression.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np

from fleetfed.models.assembly.names import feed_names, targets_of
from fleetfed.models.importer.network import Network, Node
from fleetfed.models.importer.rules.shapes import PASS_THROUGH_OPERATORS
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Input, Output, Scaling, Task
from fleetfed.shared.model.table import INT32

OUTPUT_ACTIVATIONS: Final = ("SOFTMAX", "LOG_SOFTMAX", "LOGISTIC")


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputSpec:
    """One output of a network.

    Attributes:
        output: the output's entry in the model card.
        tensor: the index of the tensor that inference returns.
        scores: the index of the tensor that the loss takes. If the output holds probabilities, this is their logits.
        factor: the softmax's ``beta``, by which the scores are multiplied.
    """

    output: Output
    tensor: int
    scores: int
    factor: float = 1.0


def describe_inputs(network: Network) -> tuple[Input, ...]:
    """Return the inputs. A quantized input takes real values, and its range is known."""
    names = feed_names(network.inputs) if len(network.inputs) > 1 else ["x"]
    inputs = []
    for name, number in zip(names, network.inputs.values(), strict=True):
        tensor = network.tensors[number]
        model_input = Input(name=name, shape=example_shape(tensor.shape), scaling=Scaling.OTHER)
        rows = _rows_of_table(network, number)
        if tensor.grid is not None:
            model_input = replace(model_input, range=tensor.limits)
        elif rows > 1:
            model_input = replace(model_input, dtype=INT32, range=(0.0, rows - 1.0), scaling=Scaling.RAW)
        elif tensor.dtype.itemsize == 1 and tensor.dtype.kind in "iu":
            integers = np.iinfo(tensor.dtype)
            model_input = replace(model_input, range=(float(integers.min), float(integers.max)), scaling=Scaling.RAW)
        elif not tensor.is_real:
            model_input = replace(model_input, dtype=INT32, scaling=Scaling.RAW)
        inputs.append(model_input)
    return tuple(inputs)


def example_shape(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return a tensor's shape without its batch axis."""
    return (shape[1:] if shape[:1] == (1,) else shape) or (1,)


def _rows_of_table(network: Network, number: int) -> int:
    """Return the number of rows in the embedding table that an input indexes, or 0 if it indexes none."""
    indices = {number}
    for node in network.nodes:
        if node.kind in ("GATHER", "EMBEDDING_LOOKUP"):
            table, index = node.inputs[:2] if node.kind == "GATHER" else node.inputs[1::-1]
            if index in indices and network.is_constant(table):
                return network.tensors[table].shape[0]
        # Also follow SELECT, which Keras uses to count negative indices from the end.
        elif node.kind in PASS_THROUGH_OPERATORS | {"CAST", "SELECT", "SELECT_V2"} and indices.intersection(
            node.inputs
        ):
            indices.update(node.outputs)
    return 0


def last_operator(network: Network, tensor: int) -> Node | None:
    """Return the operator that computes a tensor's values, skipping reshapes and (de)quantization, or None."""
    node = network.producer(tensor)
    while node is not None and node.kind in PASS_THROUGH_OPERATORS:
        node = network.producer(node.inputs[0])
    return node


def describe_outputs(network: Network, task: str, y: Any) -> list[OutputSpec]:
    """Return the outputs with their tasks.

    Args:
        network: a network with resolved shapes.
        task: the task of every output, or empty to infer it.
        y: the targets of some examples, or None.

    Raises:
        ConfigError: an output cannot have that task.
    """
    names = feed_names(network.outputs) if len(network.outputs) > 1 else ["y"]
    output_specs = []
    for name, tensor in zip(names, network.outputs.values(), strict=True):
        output_specs.append(_describe_output(network, name, tensor, task, targets_of(y, names, name)))
    return output_specs


def _describe_output(network: Network, name: str, tensor: int, task: str, y: Any) -> OutputSpec:
    shape = example_shape(network.tensors[tensor].shape)
    last = last_operator(network, tensor)
    if last is None or not network.tensors[tensor].is_real:
        raise ConfigError(
            f"output {network.tensors[tensor].name!r} holds no scores. Choose another with --output-tensor"
        )
    activation = last.kind if last.kind in OUTPUT_ACTIVATIONS else ""
    if "SOFTMAX" in activation and network.tensors[last.outputs[0]].shape[-1] != shape[-1]:
        activation = ""
    input_shapes = [example_shape(network.tensors[number].shape) for number in network.inputs.values()]
    mirrors_input = input_shapes == [shape] and math.prod(shape) > 1
    output_task = Task(task) if task else _infer_task(shape, activation, y, mirrors_input)
    if output_task is Task.RECONSTRUCTION and not mirrors_input:
        raise ConfigError("reconstruction requires an output with the same shape as the input. Omit --objective")
    if output_task in (Task.REGRESSION, Task.RECONSTRUCTION):
        autoencodes = mirrors_input and y is None and not task and name == "y"
        output = Output(name=name, shape=shape, task=output_task, loss="mean_squared_error", autoencodes=autoencodes)
        return OutputSpec(output=replace(output, steps=shape[:-1]), tensor=tensor, scores=tensor)
    if math.prod(shape) == shape[-1]:
        shape = shape[-1:]
    is_binary = output_task is Task.MULTI_LABEL or shape[-1] == 1
    has_probabilities = activation == ("LOGISTIC" if is_binary else "SOFTMAX")
    output = Output(
        name=name,
        shape=shape,
        task=output_task,
        loss="binary_crossentropy" if is_binary else "sparse_categorical_crossentropy",
        classes=shape[-1] if output_task is Task.MULTI_LABEL else max(shape[-1], 2),
        probabilities=has_probabilities,
        steps=shape[:-1],
    )
    scores = last.inputs[0] if activation else tensor
    if has_probabilities:
        return OutputSpec(output=output, tensor=tensor, scores=scores, factor=last.options.get("beta", 1.0))
    if activation == "LOG_SOFTMAX" and not is_binary:
        return OutputSpec(output=output, tensor=tensor, scores=tensor)
    return OutputSpec(output=output, tensor=scores, scores=scores)


def _infer_task(shape: tuple[int, ...], activation: str, y: Any, mirrors_input: bool) -> Task:
    if mirrors_input and "SOFTMAX" not in activation:
        if y is None:
            return Task.REGRESSION
        # One label per example cannot be the target of such an output, and may just mark anomalies.
        if y[:1].size < 2:
            return Task.RECONSTRUCTION
    has_targets = y is not None and y.size > 0
    # Masks from files do not have the output's size yet.
    if has_targets and len(shape) == 3 and _are_masks(y, shape[-1]):
        return Task.CLASSIFICATION
    if has_targets and y.dtype.kind == "f" and np.any(y % 1):
        return Task.REGRESSION
    has_indices = has_targets and shape[-1] > 1 and y[0].size == math.prod(shape[:-1])
    if "SOFTMAX" in activation or has_indices:
        return Task.CLASSIFICATION
    if activation == "LOGISTIC":
        return Task.CLASSIFICATION if shape[-1] == 1 else Task.MULTI_LABEL
    return Task.REGRESSION


def _are_masks(y: Any, channels: int) -> bool:
    if y.ndim < 3 or y.shape[3:] not in ((), (1,)):
        return False
    return bool(np.isin(y, (0, 1)).all() if channels == 1 else y.dtype.kind in "biu")
