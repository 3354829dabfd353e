"""Turn the tensors that an application has fed to its interpreter into the real values that a model trains on."""

from __future__ import annotations

import numpy as np

from fleetfed.shared.data.fitting.inputs import from_raw
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import Input, Scaling


def real_values(x: Array, expected: Input, where: str) -> Array:
    """Return offered tensors as float32. Bytes for an input that takes none are raw data, as in `CurrentModel`.

    Raises:
        DataError: The tensors are quantized, but the card does not say how.
    """
    # A card without a dtype is older. Its range may also be that of a float input's 8-bit copy.
    if expected.quantized_range and x.dtype.name == (expected.quantized_dtype or "int8"):
        integers = np.iinfo(x.dtype)
        low, high = expected.quantized_range
        step = (high - low) / (integers.max - integers.min)
        return ((x.astype(np.float64) - integers.min) * step + low).astype(np.float32)
    is_raw = expected.scaling is Scaling.RAW or (x.dtype == np.uint8 and expected.pixel_rule is not None)
    if x.dtype.kind in "iu" and not is_raw:
        raise DataError(
            DataProblem.UNFIT,
            f"{where}: the offered inputs are {x.dtype.name}, but the model's card has no such quantization. Build the "
            "model again from the file that the application runs, or offer the values before they are quantized",
        )
    return from_raw(x, expected, where)
