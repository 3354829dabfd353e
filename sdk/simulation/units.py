"""Detect a simulated device that measures in a different unit. A real coordinator cannot see such values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np

from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import FLOAT32
from fleetfed.shared.wire.analytics import MAX_MEASURED_INPUT_CHANNELS

_SAMPLED_EXAMPLES_PER_DEVICE: Final = 64
_MIN_DEVICES_TO_COMPARE: Final = 4
_MIN_DEVICE_FRACTION_WITH_FEATURE: Final = 0.75
"""A feature is compared only if it is mostly nonzero on at least this share of the devices."""
_MIN_OUTLIER_TO_MEDIAN_RATIO: Final = 2.5
_MAX_INLIER_TO_MEDIAN_RATIO: Final = 1.5
"""A device is an outlier if it differs from the median by more than `_MIN_OUTLIER_TO_MEDIAN_RATIO`, and all others
differ by less than `_MAX_INLIER_TO_MEDIAN_RATIO`."""


def magnitudes(card: ModelCard, data: Dataset) -> tuple[float, ...]:
    """Return the 90th percentile of each feature's absolute values; empty if the data is too small or unsuitable."""
    if (
        [model_input.dtype for model_input in card.inputs] != [FLOAT32]
        or card.scales_on_device
        or len(data) < _SAMPLED_EXAMPLES_PER_DEVICE
    ):
        return ()
    feature_count = card.input_shape[-1]
    if len(card.input_shape) > 2 or feature_count > MAX_MEASURED_INPUT_CHANNELS:
        return ()
    x = data.batch(np.linspace(0, len(data) - 1, _SAMPLED_EXAMPLES_PER_DEVICE, dtype=np.intp))[0]
    medians, sizes = np.quantile(np.abs(x).reshape(-1, feature_count), (0.5, 0.9), axis=0)
    # Report 0 for a feature that is mostly zero: its magnitude depends on the device's classes, not on its unit.
    return tuple(np.where(medians > 0, sizes, 0).tolist())


def unit_notes(by_device: Mapping[str, tuple[float, ...]]) -> dict[str, str]:
    """Return a note for each device whose `magnitudes` stand out in a feature on which all others agree."""
    names = [name for name, device_magnitudes in by_device.items() if device_magnitudes]
    if len(names) < _MIN_DEVICES_TO_COMPARE:
        return {}
    notes = {}
    for feature, column in enumerate(np.array([by_device[name] for name in names]).T):
        active = np.flatnonzero(column)
        if len(active) < max(_MIN_DEVICES_TO_COMPARE, _MIN_DEVICE_FRACTION_WITH_FEATURE * len(names)):
            continue
        sizes = column[active]
        median = np.median(sizes)
        factors = np.maximum(sizes / median, median / sizes)
        runner_up, outlier = np.argsort(factors)[-2:]
        if factors[outlier] > _MIN_OUTLIER_TO_MEDIAN_RATIO and factors[runner_up] < _MAX_INLIER_TO_MEDIAN_RATIO:
            notes[names[active[outlier]]] = (
                f"feature {feature} has values around {sizes[outlier]:.3g}, "
                f"but around {median:.3g} on the other devices. "
                "Check that all devices use the same unit"
            )
    return notes
