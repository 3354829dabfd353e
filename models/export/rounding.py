"""Round an export's weights to minimize the patch from the previous export."""

from __future__ import annotations

from typing import Final

import numpy as np

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.table import WeightTable, read_weights, write_weights
from fleetfed.shared.patch.delta import PatchResult, make_patch

_BITS: Final = 8
"""One level is a ninth of the rms of what a tensor's weights moved by: errors do not add up from export to export."""


def round_to_patch(previous: bytes, wanted: bytes, table: WeightTable) -> PatchResult:
    """Return the file next to ``wanted`` that a small patch makes of ``previous``, and that patch.

    Args:
        previous: the export that devices hold.
        wanted: the new export of the same model.
        table: where the weights are, in both.

    Raises:
        ConfigError: they differ in more than their weights.
    """
    if len(previous) == len(wanted):
        moved = bytearray(previous)
        write_weights(moved, table, read_weights(wanted, table))
        if moved == wanted:
            step = read_weights(wanted, table).astype(np.float64) - read_weights(previous, table)
            return make_patch(previous, step, table, bits=_BITS)
    raise ConfigError(
        "--after: the file is not an earlier export of this model; omit the option or specify a different file"
    )
