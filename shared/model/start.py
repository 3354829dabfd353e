"""Guess from a model's weights whether it is trained. Pure.

Every route supplies its layers, and `guess_start` alone judges them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Sequence
from enum import Enum, StrEnum, auto
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import ConfigError

_UNIFORM_PEAK_TO_RMS_RATIO: Final = math.sqrt(3)
_TRUNCATED_NORMAL_PEAK_TO_RMS_RATIO: Final = 2 / 0.8796
"""Keras cuts a normal distribution at two deviations, after widening it to keep its variance."""
_MIN_TRAINED_PEAK_TO_RMS_RATIO: Final = 1.85
_MIN_WEIGHTS_TO_SHOW_A_DISTRIBUTION: Final = 100
_MAX_RMS_SAMPLING_ERROR: Final = 2.0
"""The rms of n random values is off by at most this over the root of n, which is about four standard errors."""
_FLOAT32_ERROR: Final = 1e-6
_QUANTIZATION_ERROR: Final = 0.01
_UNNAMED_ARRAY_PATTERN: Final = re.compile(r"\d{4,}\.\w+")
"""A Flower client's arrays have numbers instead of names."""
_BIAS_ROLES: Final = ("bias", "beta", "moving_mean", "running_mean")


class Start(StrEnum):
    """The state in which a model's weights arrive."""

    RANDOM = "random"
    NEW_HEAD = "new-head"
    """An untrained output layer on a trained base."""
    TRAINED = "trained"

    @classmethod
    def parse(cls, text: str) -> Start | None:
        """Return the start that a user has stated, or None for an empty text. Raise `ConfigError` for any other."""
        if text and text not in tuple(cls):
            raise ConfigError(f"`start` must be one of {', '.join(cls)}, not {text!r}")
        return cls(text) if text else None


class Source(Enum):
    """Where a layer comes from."""

    KERAS = auto()
    PYTORCH = auto()
    CONVERTER = auto()
    UNKNOWN = auto()


_SOURCE_BY_KERNEL_ROLE: Final = {"kernel": Source.KERAS, "weight": Source.PYTORCH, "any": Source.UNKNOWN}


class Layer(NamedTuple):
    """The weights of one layer that can show training.

    Attributes:
        kernel: shape (outputs, ..., inputs); None if the bias alone decides.
        bias: a bias, or another vector that starts at a constant; None if the layer has none.
        is_head: whether it may be an output layer.
        source: where it comes from, which decides the initializers that it may have.
        has_seen_data: for a batch normalization, whether its mean or its offset has left zero; None for other layers.
    """

    kernel: NDArray[Any] | None
    bias: NDArray[Any] | None
    is_head: bool = False
    source: Source = Source.UNKNOWN
    has_seen_data: bool | None = None

    @property
    def is_converted(self) -> bool:
        """Whether a converter may have scaled and rounded it."""
        return self.source is Source.CONVERTER


def guess_start(layers: Sequence[Layer]) -> Start:
    """Return how a model starts, by comparing its layers with the initializers of Keras and PyTorch.

    A custom initializer is noticed only if biases start at a constant, or if the model has batch normalization. If no
    layer is known to be the head, the whole model must look new.
    """
    is_unused = {layer.has_seen_data for layer in layers} - {None} == {False}
    heads = [layer for layer in layers if layer.is_head]
    heads = list(filter(_can_tell, [layer for layer in heads if layer.bias is not None] or heads))
    layers = list(filter(_can_tell, layers))
    biases = [layer.bias for layer in layers if layer.bias is not None]
    telling = [layer for layer in layers if layer.bias is not None] or layers
    has_new_head = any(map(_is_new, heads)) if heads else bool(layers) and all(map(_is_new, telling))
    if not (has_new_head or is_unused or (biases and all(map(_is_constant, biases)))):
        return Start.TRAINED
    # A converter drops the biases that would tell. An orthogonal kernel fits no initializer, so most must differ.
    base = [layer for layer in layers if layer.is_converted and not layer.is_head]
    differing = sum(not (_is_new(layer) or _is_uniform(layer)) for layer in base)
    return Start.NEW_HEAD if has_trained_bias(layers) or 2 * differing > len(base) else Start.RANDOM


def has_trained_bias(layers: Iterable[Layer]) -> bool:
    """Return whether a layer of a source model has a bias, and has left its initial values."""
    return any(not (layer.is_converted or layer.bias is None or _is_new(layer)) for layer in filter(_can_tell, layers))


def layers_of(tensors: Iterable[tuple[str, NDArray[Any]]], widths: Collection[int], *, is_named: bool) -> list[Layer]:
    """Pair a model's kernels with their biases.

    Args:
        tensors: names and values.
        widths: the numbers of outputs that a head may have.
        is_named: whether the names are those of Keras or PyTorch. A custom trainer may name its tensors anything.
    """
    kernels = {}
    biases = []
    for name, values in tensors:
        layer, _, role = name.partition("~")[0].replace(".", "/").rpartition("/")
        if not is_named:
            role = role if role in (*_BIAS_ROLES, "weight") and "." in name else "any" if values.ndim > 1 else "bias"
            if _UNNAMED_ARRAY_PATTERN.fullmatch(name):
                layer = str(int(layer) - (role == "bias"))
        if role in _SOURCE_BY_KERNEL_ROLE and values.ndim > 1:
            kernels[layer] = _SOURCE_BY_KERNEL_ROLE[role], values
        elif role.endswith(_BIAS_ROLES):
            biases.append((layer, role, values))
    layers = []
    # Training with frozen statistics moves only the offset.
    at_zero = {layer for layer, role, bias in biases if not (role.endswith("mean") or bias.any())}
    for layer, role, bias in biases:
        source, kernel = kernels.pop(layer, (Source.KERAS, bias))
        # Keras starts every bias at a constant, so only PyTorch's kernel has something to add.
        is_telling = source is not Source.KERAS and len(kernel) == bias.size
        is_mean = role.endswith("mean")
        has_seen_data = (bool(bias.any()) or layer not in at_zero) if is_mean else None
        is_head = bias.size in widths and not is_mean
        layers.append(Layer(kernel if is_telling else None, bias, is_head, has_seen_data=has_seen_data))
    for source, values in kernels.values():
        kernel = np.moveaxis(values, -1, 0) if source is Source.KERAS else values
        layers.append(Layer(kernel, None, len(kernel) in widths, source))
    return layers


def _can_tell(layer: Layer) -> bool:
    """Return whether a layer can show training. A single bias may just be the log odds of a rare class."""
    return layer.bias is None or layer.bias.size > 1 or _is_new(layer)


def _is_new(layer: Layer) -> bool:
    kernel, bias = layer.kernel, layer.bias
    if bias is not None and _is_constant(bias):
        return True
    if kernel is None:
        return False
    fan_in = kernel[0].size
    fan_out = kernel[..., 0].size
    error = _QUANTIZATION_ERROR if layer.is_converted else _FLOAT32_ERROR
    peak, rms = _peak_and_rms(kernel)

    def fits(variance: float, peak_ratio: float) -> bool:
        deviation = math.sqrt(variance)
        tolerance = error + _MAX_RMS_SAMPLING_ERROR / math.sqrt(kernel.size)
        return abs(rms / deviation - 1) <= tolerance and peak <= deviation * peak_ratio * (1 + error)

    fits_pytorch = fits(1 / (3 * fan_in), _UNIFORM_PEAK_TO_RMS_RATIO)
    if bias is not None:
        return fits_pytorch and np.abs(bias).max() * math.sqrt(fan_in) <= 1 + error
    glorot_variance = 2 / (fan_in + fan_out)
    if not layer.is_converted:
        # A small trained kernel would fit one of many initializers by chance, so only the default counts.
        fits_keras = layer.source is not Source.PYTORCH and fits(glorot_variance, _UNIFORM_PEAK_TO_RMS_RATIO)
        return not peak or fits_keras or (fits_pytorch and layer.source is not Source.KERAS)
    # Glorot's, He's and LeCun's initializers, each uniform and normal.
    fits_keras = any(
        fits(variance, peak_ratio)
        for variance in (glorot_variance, 2 / fan_in, 1 / fan_in)
        for peak_ratio in (_UNIFORM_PEAK_TO_RMS_RATIO, _TRUNCATED_NORMAL_PEAK_TO_RMS_RATIO)
    )
    return not peak or fits_keras or fits_pytorch or _is_uniform(layer)


def _is_uniform(layer: Layer) -> bool:
    """Return whether a kernel looks uniformly random, at any scale."""
    if layer.kernel is None or layer.kernel.size < _MIN_WEIGHTS_TO_SHOW_A_DISTRIBUTION:
        return False
    peak, rms = _peak_and_rms(layer.kernel)
    return peak < _MIN_TRAINED_PEAK_TO_RMS_RATIO * rms


def _peak_and_rms(kernel: NDArray[Any]) -> tuple[float, float]:
    return float(np.abs(kernel).max()), math.sqrt(np.square(kernel, dtype=np.float64).mean())


def _is_constant(values: NDArray[Any]) -> bool:
    """Return whether a bias has initial values. An LSTM's has zeros and ones. A single value must be zero."""
    if values.size == 1:
        return not values.any()
    return bool(values.min() == values.max() or np.isin(values, (0, 1)).all())
