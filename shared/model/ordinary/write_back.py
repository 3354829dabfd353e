"""Write trained weights into the file that a model was imported from.

Only weights and their quantization scales change, in place. The ranges of all activations stay valid, because training
clipped the activations to those ranges. So no calibration data is needed, and the operators, the length and the
metadata of the file do not change.

The card names tensors, not offsets. The offsets come from the original's own tables, and each is checked.
"""

from __future__ import annotations

import hashlib
import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.attachments import OriginLayer
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.flatbuffer import address_of
from fleetfed.shared.model.ordinary.stored import StoredTensor, read_weight
from fleetfed.shared.model.table import read_weights, split_weights

KERNEL_ROLE: Final = "kernel"
BIAS_ROLE: Final = "bias"
BATCH_NORM_ROLES: Final = ("gamma", "beta", "moving_mean", "moving_variance")
BATCH_NORM_EPSILON: Final = 1e-3
"""The same as in Keras."""
_MAX_QUANTIZATION_SCALE_GROWTH_FACTOR: Final = 256.0
"""Limits a kernel's largest scale. Activations keep their scales, and runtimes reject scales that differ too much."""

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


def original_of(trained: bytes | memoryview, card: ModelCard) -> bytes:
    """Return the ordinary file that a trainable one carries. Raise `ConfigError` if it has none."""
    if card.origin is None:
        reason = "was not imported from a .tflite file"
        if card.is_imported:
            reason = (
                "does not fit its original file: it has a new head, shares weights with a subgraph, or is standardized"
            )
        raise ConfigError(f"model {card.name} {reason}. Export it as a new file with `fleetfed model export`")
    card.check_file(trained)
    return card.origin.file.read(trained)


def write_back(trained: bytes | memoryview, card: ModelCard) -> WrittenBack:
    """Return the file that a model was imported from, with the model's weights.

    Args:
        trained: any version of the trainable file. The first version gives the original, byte for byte.
        card: that file's card.

    Raises:
        ConfigError: the model has no original, its card does not fit the original, or the original cannot hold its
            weights.
    """
    content = bytearray(original_of(trained, card))
    assert card.origin is not None
    layers = card.origin.layers
    flat = read_weights(trained, card.table)
    weights = dict(zip((slot.name for slot in card.tensors), split_weights(flat, card.table), strict=True))
    clipped = []
    try:
        layer_tensors = _find_layer_tensors(content, layers, weights)
        # Return an untrained original unchanged: float32 would round a large int32 bias or a restored normalization.
        if hash_weights(flat) == card.origin.first_weights:
            return WrittenBack(bytes(content), "")
        if not np.isfinite(flat).all():
            raise ValueError("some weights are NaN or infinite")
        # An overflow is reported below, by the name of its layer.
        with np.errstate(all="ignore"):
            for layer, tensors in zip(layers, layer_tensors, strict=True):
                clipped += _store_layer(layer, tensors, _trained_values(layer, tensors, weights))
    except ValueError as error:
        raise ConfigError(
            f"model {card.name} cannot be written back into its original file: {error}. Use an earlier version, or "
            "import the file again"
        ) from error
    warning = (
        f"weights were clipped to the original file's range: {', '.join(clipped)}. "
        "Compare the scores with `fleetfed model export --data FILE`"
    )
    return WrittenBack(bytes(content), warning if clipped else "")


def differs_from_import(file: bytes, card: ModelCard) -> bool:
    """Return whether a model that carries its original has other weights than right after its import."""
    return card.origin is not None and hash_weights(read_weights(file, card.table)) != card.origin.first_weights


def hash_weights(flat: Floats) -> bytes:
    """Return the SHA-256 of a flat vector of weights."""
    return hashlib.sha256(flat.data).digest()


def filter_gains(kernel: Floats, *, is_depthwise: bool) -> Floats:
    """Return the gain by which each filter of an original kernel is divided for training: about the filter's norm.

    A converter folds batch normalization into the kernels. Their filters then differ in norm by a factor of 1,000 or
    more, and no learning rate suits them all. The gains are powers of two, so dividing is exact, and every machine
    computes the same gains. `write_back` computes them again, so this rule must never change.
    """
    norms = np.sqrt(np.square(kernel, dtype=np.float64).sum(_filter_axes(kernel, is_depthwise), keepdims=True))
    # Give near-zero filters a minimum gain, so that training can revive them.
    norms = np.maximum(norms, max(np.median(norms) / 10, 1e-6))
    gains: Floats = np.ldexp(np.ones(norms.shape, np.float32), np.frexp(norms / math.sqrt(2))[1])
    return gains


def _filter_axes(kernel: Floats, is_depthwise: bool) -> tuple[int, ...]:
    """Return the axes of a kernel over which one filter extends."""
    return (0, 1, 2) if is_depthwise else tuple(range(1, kernel.ndim))


def _find_layer_tensors(
    content: bytearray, layers: Sequence[OriginLayer], weights: Mapping[str, Floats]
) -> list[dict[str, StoredTensor]]:
    """Return each layer's tensors by role. Raise `ValueError` unless they match the weights one to one."""
    layer_tensors = []
    sizes: dict[str, int] = {}
    for layer in layers:
        tensors = {role: read_weight(content, number) for role, number in layer.weights.items()}
        layer_tensors.append(tensors)
        role_sizes = {role: math.prod(tensor.shape) for role, tensor in tensors.items()}
        if layer.filters:
            role_sizes = {role: _size_of_filters(layer, tensor) for role, tensor in tensors.items()}
        elif f"{layer.name}/beta" in weights and role_sizes.keys() == {KERNEL_ROLE, BIAS_ROLE}:
            role_sizes |= dict.fromkeys(BATCH_NORM_ROLES, role_sizes.pop(BIAS_ROLE))
        sizes |= {f"{layer.name}/{role}": size for role, size in role_sizes.items()}
    unmatched = sizes.items() ^ {name: values.size for name, values in weights.items()}.items()
    if unmatched:
        raise ValueError(f"it has no place for weight {max(unmatched)[0]!r}")
    _check_disjoint(tensor for tensors in layer_tensors for tensor in tensors.values())
    return layer_tensors


def _size_of_filters(layer: OriginLayer, tensor: StoredTensor) -> int:
    if layer.is_depthwise or not tensor.shape or max(layer.filters) >= tensor.shape[0]:
        raise ValueError(f"its tensor {tensor.name} does not have the trained filters")
    return len(layer.filters) * math.prod(tensor.shape[1:])


def _check_disjoint(tensors: Iterable[StoredTensor]) -> None:
    ranges = []
    for tensor in tensors:
        for part in (tensor.raw, tensor.grid.scale if tensor.grid else None):
            if part is not None:
                ranges.append((address_of(part), part.nbytes, tensor.name))
    for (start, size, name), (next_start, _, next_name) in itertools.pairwise(sorted(ranges)):
        if start + size > next_start:
            raise ValueError(f"its tensors {name} and {next_name} overlap")


def _trained_values(
    layer: OriginLayer, tensors: Mapping[str, StoredTensor], weights: Mapping[str, Floats]
) -> dict[str, Floats]:
    """Return the real values of a layer's trained weights, by role. A restored normalization is folded into them."""
    if layer.filters:
        return {
            role: _with_filters(layer, role, tensor, weights[f"{layer.name}/{role}"])
            for role, tensor in tensors.items()
        }
    values = {}
    for role, tensor in tensors.items():
        if f"{layer.name}/{role}" in weights:
            values[role] = weights[f"{layer.name}/{role}"].reshape(tensor.shape)
    if KERNEL_ROLE in values:
        values[KERNEL_ROLE] = values[KERNEL_ROLE] * filter_gains(
            tensors[KERNEL_ROLE].values(), is_depthwise=layer.is_depthwise
        )
    if values.keys() != tensors.keys():
        gamma, beta, mean, variance = (weights[f"{layer.name}/{role}"].ravel() for role in BATCH_NORM_ROLES)
        if (variance <= -BATCH_NORM_EPSILON).any():
            raise ValueError(f"layer {layer.name} has a negative variance")
        # Use float64: on armv7, NumPy only approximates a float32 square root, so the file would differ by platform.
        factor = (gamma / np.sqrt(variance.astype(np.float64) + BATCH_NORM_EPSILON)).astype(np.float32)
        values[KERNEL_ROLE] *= np.expand_dims(factor, _filter_axes(values[KERNEL_ROLE], layer.is_depthwise))
        values[BIAS_ROLE] = ((tensors[BIAS_ROLE].values().ravel() - mean) * factor + beta).reshape(
            tensors[BIAS_ROLE].shape
        )
    return values


def _with_filters(layer: OriginLayer, role: str, tensor: StoredTensor, trained: Floats) -> Floats:
    """Return a tensor's original values, in which the trained filters are replaced."""
    values = np.array(tensor.values(), np.float32)
    filters = list(layer.filters)
    gains = filter_gains(values, is_depthwise=False)[filters] if role == KERNEL_ROLE else np.float32(1)
    values[filters] = trained.reshape(-1, *tensor.shape[1:]) * gains
    return values


def _store_layer(layer: OriginLayer, tensors: Mapping[str, StoredTensor], values: Mapping[str, Floats]) -> list[str]:
    """Store a layer's weights, and describe those that were clipped. Only a kernel's scale can grow."""
    too_large = ValueError(f"the weights of layer {layer.name} are too large")
    if not all(np.isfinite(array).all() for array in values.values()):
        raise too_large
    grid = tensors[KERNEL_ROLE].grid if KERNEL_ROLE in values else None
    if grid is not None and not layer.keeps_scales:
        limit = _MAX_QUANTIZATION_SCALE_GROWTH_FACTOR * float(grid.scale.max())
        _widen_scales(tensors[KERNEL_ROLE], tensors.get(BIAS_ROLE), values)
        if not grid.scale.max() <= limit:
            raise too_large
    clipped = []
    for role, role_values in values.items():
        tensor = tensors[role]
        if count := _count_outside(tensor, role_values):
            clipped.append(f"{count:,} of {role_values.size:,} in {layer.name}/{role}")
        _store(tensor, role_values, _filter_axes(role_values, layer.is_depthwise) if role == KERNEL_ROLE else ())
    return clipped


def _count_outside(tensor: StoredTensor, values: Floats) -> int:
    """Count the values that a tensor cannot hold. Rounding can also cost one step, so that much is tolerated."""
    if tensor.grid is None:
        return int(np.count_nonzero(np.abs(values) > np.finfo(tensor.dtype).max))
    stored = np.rint(values / np.maximum(tensor.grid.scale.astype(np.float64), 1e-38)) + tensor.grid.zero
    low, high = _integer_limits(tensor)
    return int(np.count_nonzero((stored < low - 1) | (stored > high + 1)))


def _widen_scales(kernel: StoredTensor, bias: StoredTensor | None, values: Mapping[str, Floats]) -> None:
    """Widen the scale of each filter that has outgrown it. An integer bias has the kernel's scale times the input's."""
    assert kernel.grid is not None
    growth = _growth(kernel, values[KERNEL_ROLE])
    if bias is not None and bias.grid is not None:
        # Half of the accumulator's range stays free for the sum of the products.
        bias_growth = _growth(bias, 2 * values[BIAS_ROLE])
        growth = np.maximum(growth, bias_growth if bias_growth.size == growth.size else bias_growth.max())
        bias.grid.scale.reshape(-1)[:] *= growth
    kernel.grid.scale.reshape(-1)[:] *= growth


def _growth(tensor: StoredTensor, values: Floats) -> Floats:
    """Return the factor, at least 1, by which each scale of a tensor must grow to hold some values."""
    assert tensor.grid is not None
    scale = np.maximum(tensor.grid.scale.astype(np.float64), 1e-38)
    zero = tensor.grid.zero
    low, high = _integer_limits(tensor)
    # Rounding absorbs an excess of up to half a step.
    needed = np.maximum(values / (high - zero + 0.5), values / (low - zero - 0.5)) / scale
    shared_axes = tuple(axis for axis, size in enumerate(scale.shape) if size == 1)
    growth: Floats = np.maximum(needed.max(shared_axes), 1).astype(np.float32).reshape(-1)
    return growth


def _store(tensor: StoredTensor, values: Floats, filter_axes: tuple[int, ...]) -> None:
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
    """Flip the rounding of the values nearest a tie, until the errors along ``axes`` cancel (SQuant, Guo et al. 2022).

    Fine-tuning moves most weights by less than half a step, so plain rounding would undo it. A filter's inputs are
    correlated, so its output depends mostly on the sums of its weights.
    """
    trailing_axes = tuple(range(-len(axes), 0))
    errors = np.moveaxis(rounded - exact, axes, trailing_axes)
    rows = errors.reshape(*errors.shape[: trailing_axes[0]], -1)
    excess = np.rint(rows.sum(-1, keepdims=True))
    ranks = np.argsort(np.argsort(-rows * np.sign(excess), kind="stable"), kind="stable")
    flips = np.sign(excess) * (ranks < np.abs(excess))
    corrected: Array = rounded - np.moveaxis(flips.reshape(errors.shape), trailing_axes, axes)
    return corrected


def _integer_limits(tensor: StoredTensor) -> tuple[float, float]:
    """Return the range of stored weights. The int8 kernels of the runtimes assume that -128 does not occur."""
    integers = np.iinfo(tensor.dtype)
    largest = min(float(integers.max), 2.0**53)
    return (-largest if integers.min else 0.0), largest
