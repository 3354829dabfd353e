"""Skip the examples whose values the statistics left out, if a model standardizes with these statistics.

An error code is thousands of deviations large. It would dominate the error, and can make the training diverge.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import numpy as np

from fleetfed.shared.aggregate.statistics import plausible_range
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.scores import output_moments

if TYPE_CHECKING:
    from fleetfed.shared.data.dataset import Dataset

_DEVIATIONS: Final = 20
"""How far outside its `plausible_range` a value may be. A peak that is rare on one device may be usual in the fleet."""


def without_absurd(data: Dataset, card: ModelCard | None) -> Dataset:
    """Return the examples without an absurd input or target. A note counts the others."""
    if card is None or not card.inputs or not (card.inputs[0].std or card.output.std):
        return data
    good = np.ones(len(data.all_targets), np.bool_)
    for values, std in _standardized_features(data, card):
        margin = _DEVIATIONS * std
        if float(values.max()) - float(values.min()) > margin:
            low, high = plausible_range(values)
            within = tuple(range(1, values.ndim))
            good &= values.min(axis=within).astype(np.float64) >= low - margin
            good &= values.max(axis=within).astype(np.float64) <= high + margin
    good = good[data.rows(np.arange(len(data)))]
    if good.all() or not good.any():
        return data
    kept = data.take(np.flatnonzero(good))
    kept.notes += (f"skipped {len(data) - len(kept)} of {len(data)} examples with a value far from all others",)
    return kept


def _standardized_features(data: Dataset, card: ModelCard) -> Iterator[tuple[Array, float]]:
    """Yield the stored values of each standardized feature and target, with their standard deviation."""
    first = card.inputs[0]
    y = data.all_targets
    for feature, std in enumerate(first.std):
        yield next(iter(data.all_inputs.values()))[..., feature], std / abs(data.scales[0] or 1.0)
    moments = output_moments(first, card.output)
    if moments is not None and y.shape[1:] == card.output.shape and not y.dtype.names:
        deviations = moments[1].ravel()
        rows = y.reshape(len(y), -1, len(deviations))
        for place, std in enumerate(deviations):
            yield rows[..., place], float(std)
