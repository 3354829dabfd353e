"""Round held-out scores for readers who may not know the devices' numbers of examples."""

from __future__ import annotations

from typing import Final

from fleetfed.shared.wire.metric import Metric

_UNBOUNDED_METRICS: Final = tuple(metric for metric in Metric if metric.lower_is_better)


def round_score(name: str, value: float) -> float:
    """Round a held-out score, because all digits of a ratio would reveal both of its counts.

    An error or a loss can have any scale, so it keeps three significant digits. Any other score keeps two decimals.

    >>> round_score("holdout_accuracy", 96 / 235), round_score("error", 0.00123456)
    (0.41, 0.00123)
    """
    if name.endswith(_UNBOUNDED_METRICS):
        return float(f"{value:.3g}")
    return round(value, 2)
