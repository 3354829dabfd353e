"""Recognize a model whose weights are still random, without any data. Pure."""

from __future__ import annotations

import math
import re
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import read_weights

_UNNAMED_ARRAY_PATTERN: Final = re.compile(r"\d{4,}\.\w+")
_IMPORTED_KERNEL_PATTERN: Final = re.compile(r"(conv_2d|fully_connected|transpose_conv)_\d+/kernel")
_MAX_UNTRAINED_PEAK_TO_RMS_RATIO: Final = 1.8
"""The largest of uniform random values is 1.73 times their root mean square. Training leaves larger ones."""
_MIN_FILTER_WEIGHTS_TO_JUDGE: Final = 32
"""Fewer values do not show their distribution."""


def is_untrained(file: bytes, card: ModelCard) -> bool:
    """Return whether a model's output layer still has the initial values of Keras or PyTorch.

    A new head on a pretrained base counts as untrained. A custom initializer is noticed only if biases start
    at a constant.
    """
    if card.is_pretrained or card.is_local_detector:
        return False
    weights = read_weights(file, card.table)
    widths = {output.shape[-1] for output in card.outputs if output.shape}
    tensors = {}
    for slot, part in zip(card.tensors, card.table.splits(), strict=True):
        tensors[slot.name] = weights[part].reshape(slot.shape)
    if card.classes:
        widths.add(card.classes)
    if _has_constant_biases(tensors, widths):
        return True
    if card.is_imported:
        return _has_uniform_filters(tensors)
    for name, values in tensors.items():
        is_kernel = values.ndim > 1 and (name.endswith("weight") or _UNNAMED_ARRAY_PATTERN.fullmatch(name))
        if is_kernel and len(values) in widths and has_pytorch_range(values):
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


def has_pytorch_range(kernel: NDArray[np.float32]) -> bool:
    """Return whether a kernel just fills the range that PyTorch draws it from. Training moves some values beyond it."""
    bound = 1 / math.sqrt(kernel[0].size)
    return 0.8 * bound < float(np.abs(kernel).max()) <= float(np.float32(bound))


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
