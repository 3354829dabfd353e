"""Send `Counts` under differential privacy, as the last coordinates of an update.

The counts and the delta share one clipping norm and get the same noise. The accounting of the round therefore covers
both, and metrics cost no further privacy budget.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import numpy as np

from fleetfed.shared.aggregate.quantize import Floats
from fleetfed.shared.wire.analytics import CountQuery

COUNTS_NORM_TO_CLIP_NORM_RATIO: Final = 0.3
"""The L2 norm of a device's counts, as a fraction of the clipping norm. Squared norms add, so the delta may use 0.95 of
the clipping norm."""


def append_counts(delta: Floats, query: CountQuery, values: Sequence[float], *, norm: float) -> tuple[Floats, bool]:
    """Return the delta and the counts as one vector within ``norm``, and whether the delta had to be scaled down.

    The counts of every device get the same norm, so their sum does not reveal how many examples there are.

    Args:
        delta: The values to send, of shape (n,).
        query: The layout of the counts.
        values: The counts, or nothing if the device did not count.
        norm: The clipping norm, in the units of ``delta``.
    """
    counts = np.array(values or np.zeros(query.size), dtype=np.float64)
    # The first count, the number of targets, would take most of the norm. Zero it unless perplexity needs it.
    counts[0] *= query.log_loss
    counts *= COUNTS_NORM_TO_CLIP_NORM_RATIO * norm / max(float(np.linalg.norm(counts)), 1.0)
    delta_norm = float(np.linalg.norm(delta.astype(np.float64)))
    max_delta_norm = norm * math.sqrt(1 - COUNTS_NORM_TO_CLIP_NORM_RATIO**2)
    was_clipped = max_delta_norm < delta_norm < math.inf
    return np.concatenate(
        [delta * (max_delta_norm / delta_norm) if was_clipped else delta, counts], dtype=delta.dtype
    ), was_clipped
