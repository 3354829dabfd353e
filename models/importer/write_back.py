"""Write trained weights into the file that a model was imported from.

Only weights and their quantization scales change, in place. The ranges of all activations stay valid, because training
clipped to them. So no calibration data is needed, and the operators, the length and the metadata of the file stay.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.builder.flatfile import content_of
from fleetfed.models.importer import normalization
from fleetfed.models.importer.examples import by_input
from fleetfed.models.importer.layers import BIAS, KERNEL, Layer, find_layers, gain_of
from fleetfed.models.importer.network import ABSENT, Network, Stored, parse_original, read_network
from fleetfed.models.importer.origin import Origin
from fleetfed.models.importer.original import Original
from fleetfed.models.importer.program import EPSILON, NORMALIZATION
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array, join
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import read_weights, split_weights

Floats = NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class WrittenBack:
    """An original file with trained weights.

    Attributes:
        data: the file.
        warning: names the weights that were clipped; empty if there are none.
    """

    data: bytes
    warning: str


def write_back(original: bytes, trained: bytes, card: ModelCard) -> WrittenBack:
    """Return the original file with the weights of a model that was imported from it.

    Args:
        original: the ordinary .tflite, exactly as it was imported.
        trained: any version of the trainable file.
        card: that file's card.

    Raises:
        ConfigError: the model was not imported from this file, has a new head, or has weights that it cannot hold.
    """
    origin = _origin_of(trained, card)
    found = hashlib.sha256(original).digest()
    if found != origin.sha256:
        raise ConfigError(
            f"model {card.name} was imported from a file with the SHA-256 {origin.sha256.hex()[:12]}, but this file "
            f"has {found.hex()[:12]}. Use the file that was imported, not an earlier export"
        )
    if origin.has_new_head:
        raise ConfigError(
            f"model {card.name} has a new head, which does not fit the original file. Export without --into"
        )
    flat = read_weights(trained, card.table)
    if not np.isfinite(flat).all():
        raise ConfigError(f"model {card.name} has weights that are NaN or infinite. Export an earlier version")
    weights = dict(zip((slot.name for slot in card.tensors), split_weights(flat, card.table), strict=True))
    content = bytearray(original)
    network = _imported_part(content, origin)
    layers = find_layers(network)
    _check_places(card, layers)
    clipped = []
    for layer in layers:
        clipped += _store_layer(network, layer, _trained_values(network, layer, weights))
    if _constants_of_other_subgraphs(content) != _constants_of_other_subgraphs(original):
        raise ConfigError(
            f"model {card.name} has trained weights that another subgraph of the original uses too. "
            "Export without --into"
        )
    warning = (
        f"weights were clipped to the original file's range: {', '.join(clipped)}. "
        "Compare the scores with `model export --into ORIGINAL --data FILE`, or export without --into"
    )
    return WrittenBack(bytes(content), warning if clipped else "")


def predict(file: bytes, trained: bytes, card: ModelCard, x: Array) -> Array:
    """Return the outputs of an original or written-back file as `Model.infer` returns those of the trainable one."""
    origin = _origin_of(trained, card)
    runner = Original(file, _imported_part(file, origin), origin.returned)
    runs = [runner.run(each) for each in by_input(x, card.inputs)]
    outputs = {}
    for output, tensor in zip(card.outputs, origin.returned, strict=True):
        outputs[output.name] = np.stack([run[tensor].reshape(output.shape) for run in runs])
    return join(outputs) if len(outputs) > 1 else outputs[card.output.name]


def _origin_of(trained: bytes, card: ModelCard) -> Origin:
    origin = Origin.of(trained) if card.signatures else None
    if origin is None:
        raise ConfigError(f"model {card.name} was not imported from a .tflite file. Export it without --into")
    return origin


def _imported_part(data: bytes | bytearray, origin: Origin) -> Network:
    return read_network(data).ending_at({str(each): each for each in origin.outputs})


def _check_places(card: ModelCard, layers: Sequence[Layer]) -> None:
    """Raise `ConfigError` if a weight has no place in the original, as after an import by other rules."""
    places = {f"{layer.name}/{role}" for layer in layers for role in (*layer.weights, *NORMALIZATION)}
    for slot in card.tensors:
        if slot.name not in places:
            raise ConfigError(
                f"the original has no place for weight {slot.name!r} of model {card.name}. Export it with the version "
                "of FleetFed that imported it, or without --into"
            )


def _constants_of_other_subgraphs(data: bytes | bytearray) -> list[bytes]:
    model = parse_original(data)
    buffers = {tensor.buffer for graph in model.subgraphs[1:] for tensor in graph.tensors or ()}
    return [content_of(each) for number, each in enumerate(model.buffers) if number in buffers]


def _trained_values(network: Network, layer: Layer, weights: Mapping[str, Floats]) -> dict[str, Floats]:
    """Return the real values of a layer's trained weights, by role."""
    values = {}
    for role, tensor in layer.weights.items():
        if f"{layer.name}/{role}" in weights:
            learned = weights[f"{layer.name}/{role}"].reshape(network.tensors[tensor].shape)
            values[role] = learned * gain_of(network, layer, role)
    if f"{layer.name}/beta" in weights:
        bias = network.values(layer.weights[BIAS])
        assert bias is not None
        if (weights[f"{layer.name}/moving_variance"] <= -EPSILON).any():
            raise ConfigError(f"layer {layer.name} has a negative variance. Export an earlier version")
        values[KERNEL], values[BIAS] = normalization.fold(layer, values[KERNEL], bias, weights)
    return values


def _store_layer(network: Network, layer: Layer, values: Mapping[str, Floats]) -> list[str]:
    """Store a layer's weights, and describe those that were clipped. Only a kernel's scale can grow."""
    if KERNEL in values:
        _widen_scales(network, layer, values)
    clipped = []
    for role, each in values.items():
        tensor = network.tensors[layer.weights[role]]
        if count := _count_outside(tensor, each):
            clipped.append(f"{count:,} of {each.size:,} in {layer.name}/{role}")
        _store(tensor, each, layer.filter_axes(each) if role == KERNEL else ())
    return clipped


def _count_outside(tensor: Stored, values: Floats) -> int:
    """Count the values that a tensor cannot hold. Rounding can also cost one step, so that much is tolerated."""
    if tensor.grid is None:
        return int(np.count_nonzero(np.abs(values) > np.finfo(tensor.dtype).max))
    stored = np.rint(values / np.maximum(tensor.grid.scale.astype(np.float64), 1e-38)) + tensor.grid.zero
    low, high = _integer_limits(tensor)
    return int(np.count_nonzero((stored < low - 1) | (stored > high + 1)))


def _widen_scales(network: Network, layer: Layer, values: Mapping[str, Floats]) -> None:
    """Widen the scale of each filter that has outgrown it. An integer bias has the kernel's scale times the input's."""
    kernel = network.tensors[layer.weights[KERNEL]]
    bias = network.tensors[layer.input(BIAS)] if layer.input(BIAS) != ABSENT else None
    is_coupled = bias is not None and bias.grid is not None
    # A bias that belongs to other operators too must keep its scale, so this kernel is clipped instead.
    if kernel.grid is None or (is_coupled and (BIAS not in values or len(layer.nodes) > 1)):
        return
    growth = _growth(kernel, values[KERNEL])
    if bias is not None and bias.grid is not None:
        # Half of the accumulator's range stays free for the sum of the products.
        bias_growth = _growth(bias, 2 * values[BIAS])
        growth = np.maximum(growth, bias_growth if bias_growth.size == growth.size else bias_growth.max())
        bias.grid.scale.reshape(-1)[:] *= growth
    kernel.grid.scale.reshape(-1)[:] *= growth


def _growth(tensor: Stored, values: Floats) -> Floats:
    """Return the factor, at least 1, by which each scale of a tensor must grow to hold some values."""
    assert tensor.grid is not None
    scale, zero = np.maximum(tensor.grid.scale.astype(np.float64), 1e-38), tensor.grid.zero
    low, high = _integer_limits(tensor)
    # Rounding absorbs an excess of up to half a step.
    needed = np.maximum(values / (high - zero + 0.5), values / (low - zero - 0.5)) / scale
    others = tuple(axis for axis, size in enumerate(scale.shape) if size == 1)
    growth: Floats = np.maximum(needed.max(others), 1).astype(np.float32).reshape(-1)
    return growth


def _store(tensor: Stored, values: Floats, filter_axes: tuple[int, ...]) -> None:
    assert tensor.raw is not None
    if tensor.grid is None:
        largest = np.finfo(tensor.dtype).max
        tensor.raw[...] = np.clip(values, -largest, largest)
        return
    steps = values / np.maximum(tensor.grid.scale.astype(np.float64), 1e-38)
    rounded = np.rint(steps)
    if filter_axes and values.ndim == 4:
        rounded = _keep_sums(rounded, steps, (1, 2))
    if filter_axes:
        rounded = _keep_sums(rounded, steps, filter_axes)
    tensor.raw[...] = np.clip(rounded + tensor.grid.zero, *_integer_limits(tensor))


def _keep_sums(rounded: Array, exact: Array, axes: tuple[int, ...]) -> Array:
    """Round the closest calls the other way, until the errors along some axes cancel (SQuant, Guo et al. 2022).

    Fine-tuning moves most weights by less than half a step, so plain rounding would undo it. A filter's inputs are
    correlated, so its output depends mostly on the sums of its weights.
    """
    last = tuple(range(-len(axes), 0))
    errors = np.moveaxis(rounded - exact, axes, last)
    rows = errors.reshape(*errors.shape[: last[0]], -1)
    excess = np.rint(rows.sum(-1, keepdims=True))
    ranks = np.argsort(np.argsort(-rows * np.sign(excess), kind="stable"), kind="stable")
    flips = np.sign(excess) * (ranks < np.abs(excess))
    corrected: Array = rounded - np.moveaxis(flips.reshape(errors.shape), last, axes)
    return corrected


def _integer_limits(tensor: Stored) -> tuple[float, float]:
    """Return the range of stored weights. The int8 kernels of the runtimes assume that -128 does not occur."""
    integers = np.iinfo(tensor.dtype)
    largest = min(float(integers.max), 2.0**53)
    return (-largest if integers.min else 0.0), largest
