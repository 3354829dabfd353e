"""Notice a simulated device that measures in another unit. A real coordinator never sees one device's values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np

from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import FLOAT32
from fleetfed.shared.wire.analytics import MAX_CHANNELS

_SAMPLED: Final = 64
_MIN_DEVICES: Final = 4
_MIN_ACTIVE_SHARE: Final = 0.75
"""A feature is compared only if it is mostly nonzero on at least this share of the devices."""
_DIFFERENT: Final = 2.5
_SIMILAR: Final = 1.5
"""A device stands out if it differs from the median by the first factor, and no other by the second."""


def magnitudes(card: ModelCard, data: Dataset) -> tuple[float, ...]:
    """Return the size of each feature's larger values. It is empty unless there are enough rows or windows."""
    if [each.dtype for each in card.inputs] != [FLOAT32] or card.scales_on_device or len(data) < _SAMPLED:
        return ()
    features = card.input_shape[-1]
    if len(card.input_shape) > 2 or features > MAX_CHANNELS:
        return ()
    x = data.batch(np.linspace(0, len(data) - 1, _SAMPLED, dtype=np.intp))[0]
    medians, sizes = np.quantile(np.abs(x).reshape(-1, features), (0.5, 0.9), axis=0)
    # The larger values of a feature that is mostly zero depend on the device's classes, not on its unit.
    return tuple(np.where(medians > 0, sizes, 0).tolist())


def unit_notes(by_device: Mapping[str, tuple[float, ...]]) -> dict[str, str]:
    """Return a note for each device whose `magnitudes` stand out in a feature on which all others agree."""
    names = [name for name, each in by_device.items() if each]
    if len(names) < _MIN_DEVICES:
        return {}
    notes = {}
    for feature, column in enumerate(np.array([by_device[name] for name in names]).T):
        active = np.flatnonzero(column)
        if len(active) < max(_MIN_DEVICES, _MIN_ACTIVE_SHARE * len(names)):
            continue
        sizes = column[active]
        usual = np.median(sizes)
        factors = np.maximum(sizes / usual, usual / sizes)
        second, odd = np.argsort(factors)[-2:]
        if factors[odd] > _DIFFERENT and factors[second] < _SIMILAR:
            notes[names[active[odd]]] = (
                f"feature {feature} has values around {sizes[odd]:.3g}, but around {usual:.3g} on the other devices. "
                "Check that all devices use the same unit"
            )
    return notes
