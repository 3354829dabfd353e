"""Recognize a model whose weights are still random, without any data. Pure.

`is_untrained` is the only judge. The first release and `ModelCard.arrived_trained` both follow it.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.card import INFERENCE_SIGNATURES, ModelCard
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.model.write_back import differs_from_import

_UNNAMED_ARRAY_PATTERN: Final = re.compile(r"\d{4,}\.\w+")
_IMPORTED_KERNEL_PATTERN: Final = re.compile(r"(conv_2d|fully_connected|transpose_conv)_\d+/kernel")
_MAX_UNTRAINED_PEAK_TO_RMS_RATIO: Final = 1.8
"""The largest of uniform random values is 1.73 times their root mean square. Training leaves larger ones."""
_MIN_FILTER_WEIGHTS_TO_JUDGE: Final = 32
"""Fewer values do not show their distribution."""
_MIN_FILLED_FRACTION_OF_INITIAL_RANGE: Final = 0.8
_UNIFORM_PEAK_TO_RMS_RATIO: Final = math.sqrt(3)
_TRUNCATED_NORMAL_PEAK_TO_RMS_RATIO: Final = 2 / 0.8796
"""Keras cuts a normal distribution at two deviations, after widening it to keep its variance."""
_MAX_RMS_SAMPLING_ERROR: Final = 2.0
"""The rms of n random values is off by at most this over the root of n, which is about four standard errors."""
_QUANTIZATION_ERROR: Final = 0.01


class ConvertedLayer(NamedTuple):
    """A dense or convolutional layer of an ordinary .tflite.

    Attributes:
        kernel: shape (outputs, ..., inputs).
        bias: None if the converter has dropped it, as it does if all values are zero.
    """

    kernel: NDArray[np.float32]
    bias: NDArray[np.float32] | None


def is_untrained(file: bytes, card: ModelCard) -> bool:
    """Return whether a model's output layer still has the initial values of Keras or PyTorch.

    A new head on a pretrained base counts as untrained. A custom initializer is noticed only if biases start
    at a constant.
    """
    if card.is_pretrained or card.is_local_detector or _has_frozen_class_layer(card):
        return False
    # The table may hold only the new classes, which start with equal weights.
    if card.added_classes and card.counts_as_trained:
        return False
    if _is_unchanged_random_import(file, card):
        return True
    weights = read_weights(file, card.table)
    widths = {output.shape[-1] for output in card.outputs if output.shape}
    tensors = {}
    for slot, part in zip(card.tensors, card.table.splits(), strict=True):
        tensors[slot.name] = weights[part].reshape(slot.shape)
    layer_widths = widths | {card.classes} if card.classes else widths
    if _has_constant_biases(tensors, layer_widths) or all(map(_is_constant, tensors.values())):
        return True
    if card.is_imported:
        return _has_uniform_filters(tensors)
    if _has_new_pytorch_layer(tensors, layer_widths):
        return True
    if card.signatures:
        return _has_new_keras_layer_without_bias(tensors, widths)
    return _has_new_layer_of_any_name(tensors.values(), widths)


def have_initial_values(layers: Sequence[ConvertedLayer]) -> bool:
    """Return whether all layers are as one initializer of Keras or PyTorch makes them. This also judges small layers.

    Only an import can ask this, because it then rescales the filters. It stores the answer in the card.
    """
    matches = [_match_initializers(layer) for layer in layers]
    return any(map(all, zip(*matches, strict=True)))


def _match_initializers(layer: ConvertedLayer) -> list[bool]:
    """Return whether a layer fits PyTorch's initializer, and Glorot's, He's and LeCun's, each uniform and normal."""
    fan_in = layer.kernel[0].size
    fan_out = layer.kernel[..., 0].size
    largest_bias = 0.0 if layer.bias is None else float(np.abs(layer.bias).max())
    peak = float(np.abs(layer.kernel).max())
    rms = math.sqrt(np.square(layer.kernel, dtype=np.float64).mean())
    tolerance = _QUANTIZATION_ERROR + _MAX_RMS_SAMPLING_ERROR / math.sqrt(layer.kernel.size)

    def fits(variance: float, peak_ratio: float) -> bool:
        deviation = math.sqrt(variance)
        return abs(rms / deviation - 1) <= tolerance and peak <= deviation * peak_ratio * (1 + _QUANTIZATION_ERROR)

    has_pytorch_bias = largest_bias * math.sqrt(fan_in) <= 1 + _QUANTIZATION_ERROR
    matches = [has_pytorch_bias and fits(1 / (3 * fan_in), _UNIFORM_PEAK_TO_RMS_RATIO)]
    for variance in (2 / (fan_in + fan_out), 2 / fan_in, 1 / fan_in):
        for peak_ratio in (_UNIFORM_PEAK_TO_RMS_RATIO, _TRUNCATED_NORMAL_PEAK_TO_RMS_RATIO):
            matches.append(not largest_bias and fits(variance, peak_ratio))
    return matches


def _is_unchanged_random_import(file: bytes, card: ModelCard) -> bool:
    """Return whether the import has found the weights untrained, and nothing shows that they have changed since."""
    if not card.is_imported or card.counts_as_trained:
        return False
    if card.origin is not None:
        return not differs_from_import(file, card)
    is_trainable = card.signatures != INFERENCE_SIGNATURES
    return is_trainable and not any(slot.name.endswith("bias") for slot in card.tensors)


def _has_new_pytorch_layer(tensors: Mapping[str, NDArray[np.float32]], widths: Collection[int]) -> bool:
    for name, values in tensors.items():
        is_kernel = values.ndim > 1 and (name.endswith("weight") or _UNNAMED_ARRAY_PATTERN.fullmatch(name))
        if is_kernel and len(values) in widths and _has_pytorch_range(values):
            return True
    return False


def has_trained_layers(file: bytes, card: ModelCard) -> bool:
    """Return whether any part of a Keras model may be trained, such as a pretrained base under a new head."""
    if card.may_have_trained_base or not is_untrained(file, card):
        return True
    weights = read_weights(file, card.table)
    for slot, part in zip(card.tensors, card.table.splits(), strict=True):
        # An LSTM's bias starts with both zeros and ones.
        if slot.name.endswith(("bias", "beta")) and np.ptp(weights[part]) and not np.isin(weights[part], (0, 1)).all():
            return True
    return False


def _has_constant_biases(tensors: dict[str, NDArray[np.float32]], output_widths: set[int]) -> bool:
    """Return whether all biases are constant, or a bias that is as wide as an output is constant.

    Most initializers start a bias at zero or another constant, and one step of training makes its values differ.
    """
    biases = []
    for name, values in tensors.items():
        # A Flower client's arrays have numbers instead of names.
        is_bias = name.endswith(("bias", "beta")) or (_UNNAMED_ARRAY_PATTERN.fullmatch(name) and values.ndim == 1)
        # A single value is always constant, so it counts only if it is zero.
        if is_bias and (values.size > 1 or not values.any()):
            biases.append(values)
    constant = [values for values in biases if values.min() == values.max()]
    if not constant:
        return False
    return len(constant) == len(biases) or any(values.size in output_widths for values in constant)


def _has_pytorch_range(kernel: NDArray[np.float32]) -> bool:
    """Return whether a kernel just fills the range that PyTorch draws it from. Training moves some values beyond it."""
    bound = 1 / math.sqrt(kernel[0].size)
    return _MIN_FILLED_FRACTION_OF_INITIAL_RANGE * bound < float(np.abs(kernel).max()) <= float(np.float32(bound))


def _has_uniform_filters(tensors: dict[str, NDArray[np.float32]]) -> bool:
    """Return whether all kernels of an imported model are still uniformly random.

    A converter drops biases that are all zero, and the importer scales each filter. So the distribution of a filter's
    values decides, unless a dense layer's bias has left the range that PyTorch draws it from.
    """
    peaks = []
    for name, kernel in tensors.items():
        if _IMPORTED_KERNEL_PATTERN.fullmatch(name) and kernel[0].size >= _MIN_FILTER_WEIGHTS_TO_JUDGE:
            bias = tensors.get(name.replace("/kernel", "/bias"))
            if name.startswith("fully") and bias is not None and np.abs(bias).max() > 1.1 / math.sqrt(kernel[0].size):
                return False
            filters = np.abs(kernel.reshape(len(kernel), -1), dtype=np.float64)
            rms = np.sqrt(np.square(filters).mean(1))
            peaks.append(np.median(filters.max(1) / np.maximum(rms, 1e-30)))
    return bool(peaks) and bool(max(peaks) < _MAX_UNTRAINED_PEAK_TO_RMS_RATIO)


def _has_frozen_class_layer(card: ModelCard) -> bool:
    """Return whether only layers before the class scores learn, such as adapters. Nobody freezes a random head."""
    has_frozen_layers = bool(card.local_base) or card.may_have_trained_base
    # The table of an inference-only file has the converter's layout.
    if card.signatures == INFERENCE_SIGNATURES:
        return False
    # One layer may compute the scores of several steps, so its width is a multiple of the output's.
    scores = card.output.shape[-1] if card.classes else 1
    layer_widths = (slot.shape[-1] if card.signatures else slot.shape[0] for slot in card.tensors)
    return has_frozen_layers and not any(width % scores == 0 for width in layer_widths)


def _has_new_keras_layer_without_bias(tensors: Mapping[str, NDArray[np.float32]], widths: Collection[int]) -> bool:
    """Return whether a kernel that is as wide as an output has Keras's initial values, and no bias that could tell."""
    for name, kernel in tensors.items():
        lacks_bias = name.endswith("/kernel") and f"{name.removesuffix('kernel')}bias" not in tensors
        if lacks_bias and kernel.shape[-1] in widths and _has_glorot_range(kernel):
            return True
    return False


def _has_new_layer_of_any_name(tensors: Collection[NDArray[np.float32]], widths: Collection[int]) -> bool:
    """Judge a custom trainer's tensors by their shapes, because it may name them anything."""
    vectors = [values for values in tensors if values.ndim == 1]
    if widths:
        return any(_is_constant(vector) for vector in vectors if vector.size in widths)
    # The output layer cannot be found without its width, so the whole model must be new.
    if vectors and all(_is_constant(vector) for vector in vectors):
        return True
    kernels = [values for values in tensors if values.ndim > 1]
    return bool(kernels) and all(_has_pytorch_range(kernel) or _has_glorot_range(kernel) for kernel in kernels)


def _is_constant(values: NDArray[np.float32]) -> bool:
    """Return whether all values are equal. A single value counts only if it is zero."""
    return bool(values.min() == values.max()) if values.size > 1 else not values.any()


def _has_glorot_range(kernel: NDArray[np.float32]) -> bool:
    """Return whether a kernel just fills the range that Keras draws it from. Training moves some values beyond it."""
    if kernel.ndim < 2:
        return False
    *field, inputs, outputs = kernel.shape
    bound = math.sqrt(6 / (math.prod(field) * (inputs + outputs)))
    return _MIN_FILLED_FRACTION_OF_INITIAL_RANGE * bound < float(np.abs(kernel).max()) <= float(np.float32(bound))
