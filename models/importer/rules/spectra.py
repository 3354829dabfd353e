"""The spectrogram with which audio models begin. A complex tensor has a last axis with its real and imaginary part."""

from __future__ import annotations

from typing import Final

import numpy as np

from fleetfed.models.autodiff.functions import sqrt, square
from fleetfed.models.autodiff.products import matmul
from fleetfed.models.autodiff.tensor import Tensor, total
from fleetfed.models.importer.rules.table import Call, rule

COMPLEX: Final = frozenset({"RFFT2D", "COMPLEX_ABS", "RESHAPE", "SQUEEZE", "EXPAND_DIMS"})
"""The operators that may have complex tensors."""
_LONGEST: Final = 2048
"""Of a transform. Its matrix then takes 17 MB."""


@rule("RFFT2D")
def fourier_transform(call: Call, x: Tensor, _: Tensor) -> Tensor:
    rows, length = call.constant(1)
    if rows != 1 or x.shape[-2] != 1 or max(length, x.shape[-1]) > _LONGEST:
        raise ValueError(f"it transforms two axes, or more than {_LONGEST:,} values")
    waves = np.fft.rfft(np.eye(x.shape[-1]), length).view(np.float64)
    return matmul(x.reshape(-1, x.shape[-1]), Tensor.of(x.graph, waves))


@rule("COMPLEX_ABS")
def magnitude(call: Call, x: Tensor) -> Tensor:
    return sqrt(total(square(x).reshape(-1, 2), [1]))
