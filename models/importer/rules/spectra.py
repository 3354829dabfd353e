"""The spectrogram operators of audio models. A complex tensor gets a last axis for its real and imaginary parts."""

from __future__ import annotations

from typing import Final

import numpy as np

from fleetfed.models.autodiff.functions import sqrt, square
from fleetfed.models.autodiff.products import matmul
from fleetfed.models.autodiff.tensor import Tensor, reduce_sum
from fleetfed.models.importer.rules.table import Call, rule

COMPLEX_CAPABLE_OPERATORS: Final = frozenset({"RFFT2D", "COMPLEX_ABS", "RESHAPE", "SQUEEZE", "EXPAND_DIMS"})
_MAX_FFT_LENGTH: Final = 2048
"""At this length, the transform's matrix takes 17 MB."""


@rule("RFFT2D")
def fourier_transform(call: Call, x: Tensor, _: Tensor) -> Tensor:
    rows, length = call.constant(1)
    if rows != 1 or x.shape[-2] != 1 or max(length, x.shape[-1]) > _MAX_FFT_LENGTH:
        raise ValueError(f"it transforms two axes, or more than {_MAX_FFT_LENGTH:,} values")
    waves = np.fft.rfft(np.eye(x.shape[-1]), length).view(np.float64)
    return matmul(x.reshape(-1, x.shape[-1]), Tensor.of(x.graph, waves))


@rule("COMPLEX_ABS")
def magnitude(call: Call, x: Tensor) -> Tensor:
    return sqrt(reduce_sum(square(x).reshape(-1, 2), [1]))
