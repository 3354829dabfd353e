"""For a model that standardizes with federated statistics, skip examples with values that the statistics excluded.

An error code can be thousands of standard deviations from the mean. It would dominate the error, and can make training
diverge.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import numpy as np

from fleetfed.shared.aggregate.statistics import plausible_range
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.scoring.scores import output_moments

if TYPE_CHECKING:
    from fleetfed.shared.data.dataset import Dataset

_OUTLIER_MARGIN_STDS: Final = 20
"""How many standard deviations a value may lie outside its `plausible_range`. The margin is wide, because a peak that
is rare on one device may be usual in the fleet."""


def drop_outliers(data: Dataset, card: ModelCard | None) -> Dataset:
    """Return the examples without an outlying input or target. A note counts the dropped ones."""
    if card is None or not card.inputs or not (card.inputs[0].std or card.output.std):
        return data
    is_inlier = np.ones(len(data.all_targets), np.bool_)
    for values, std in _standardized_features(data, card):
        margin = _OUTLIER_MARGIN_STDS * std
        if float(values.max()) - float(values.min()) > margin:
            low, high = plausible_range(values)
            example_axes = tuple(range(1, values.ndim))
            is_inlier &= values.min(axis=example_axes).astype(np.float64) >= low - margin
            is_inlier &= values.max(axis=example_axes).astype(np.float64) <= high + margin
    is_inlier = is_inlier[data.rows(np.arange(len(data)))]
    if is_inlier.all() or not is_inlier.any():
        return data
    inliers = data.take(np.flatnonzero(is_inlier))
    inliers.notes += (f"skipped {len(data) - len(inliers)} of {len(data)} examples with a value far from all others",)
    return inliers


def _standardized_features(data: Dataset, card: ModelCard) -> Iterator[tuple[Array, float]]:
    """Yield the stored values of each standardized feature and target, with their standard deviation."""
    first_input = card.inputs[0]
    y = data.all_targets
    for feature, std in enumerate(first_input.std):
        yield next(iter(data.all_inputs.values()))[..., feature], std / abs(data.scales[0] or 1.0)
    moments = output_moments(first_input, card.output)
    if moments is not None and y.shape[1:] == card.output.shape and not y.dtype.names:
        deviations = moments[1].ravel()
        rows = y.reshape(len(y), -1, len(deviations))
        for column, std in enumerate(deviations):
            yield rows[..., column], float(std)
