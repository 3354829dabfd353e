"""Decide whether a local fleet's model needs standardized inputs, and build it with them."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from typing import Final

import numpy as np

from fleetfed.models import keras_source
from fleetfed.models.builder import BuiltModel
from fleetfed.sdk.data.datasets import Examples
from fleetfed.sdk.statistics import statistics
from fleetfed.shared.aggregate.statistics import Statistics
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard, Scaling
from fleetfed.shared.model.table import FLOAT32

_SMALL: Final = 0.01
_LARGE: Final = 5.0
"""Between these two, the largest root mean square of a feature needs no standardization."""


def needed(card: ModelCard, devices: Sequence[Examples]) -> Statistics | None:
    """Return the devices' federated statistics if the model's input needs standardization, else None."""
    unscaled = [(each.dtype, each.scaling) for each in card.inputs] == [(FLOAT32, Scaling.NONE)]
    if not unscaled or devices[0].x.dtype == np.uint8:
        return None
    try:
        found = statistics([each.x for each in devices], bins=0)
    except ConfigError:
        return None
    largest = np.hypot(found.mean, found.std).max()
    return found if largest > _LARGE or 0 < largest < _SMALL else None


def build(source: str, options: Sequence[str], found: Statistics, y: object = None) -> BuiltModel:
    """Build like `keras_source.build`, with an input that is standardized with these statistics."""
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump({"mean": found.mean.tolist(), "variance": found.variance.tolist()}, file)
        file.flush()
        return keras_source.build(source, *options, f"--standardize={file.name}", y=y)
