"""Round an export's weights to minimize the patch from the previous export."""

from __future__ import annotations

from typing import Final

import numpy as np

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.table import WeightTable, read_weights, write_weights
from fleetfed.shared.patch.delta import PatchResult, make_patch

_PATCH_QUANTIZATION_BITS: Final = 8
"""One quantization step is a ninth of a tensor's RMS weight change. Errors do not accumulate across exports."""


def round_to_patch(previous: bytes, target: bytes, table: WeightTable) -> PatchResult:
    """Return a small patch for ``previous``, together with the patched file, which is close to ``target``.

    Args:
        previous: the export that devices hold.
        target: the new export of the same model.
        table: the positions of the weights, which are the same in both files.

    Raises:
        ConfigError: the two files differ in more than their weights.
    """
    if len(previous) == len(target):
        patched = bytearray(previous)
        write_weights(patched, table, read_weights(target, table))
        if patched == target:
            step = read_weights(target, table).astype(np.float64) - read_weights(previous, table)
            return make_patch(previous, step, table, bits=_PATCH_QUANTIZATION_BITS)
    raise ConfigError(
        "--after: the file is not an earlier export of this model; omit the option or specify a different file"
    )
