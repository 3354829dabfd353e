"""Standardize a model's input with constants, so that its file takes raw values.

An autoencoder's output is scaled back, so that it can be compared with the raw input.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import keras
import numpy as np
import tensorflow as tf

from fleetfed.models.builder.interface import Interface
from fleetfed.models.builder.layers import layers_of
from fleetfed.models.builder.programs import Programs
from fleetfed.models.builder.scaling import find_scalings
from fleetfed.shared.aggregate.statistics import Statistics
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Input, Scaling


def standardized_input(programs: Programs, statistics: Statistics | Path, *, autoencoder: bool) -> Input:
    """Return the model's only input with the mean and standard deviation of each feature.

    Raises:
        ConfigError: The statistics cannot be read, or the model cannot use them.
    """
    mean, variance = _read(statistics) if isinstance(statistics, Path) else (statistics.mean, statistics.variance)
    interface, first = programs.interface, programs.interface.inputs[0]
    if programs.takes_whole_numbers() != [False]:
        problem = "it needs a single input of measured values, not token IDs"
    elif not mean.shape == variance.shape == first.shape[-1:]:
        problem = f"the statistics have {mean.size} features, but the input's last axis has {first.shape[-1]}"
    elif find_scalings(interface) != [Scaling.NONE]:
        problem = "it already rescales its input"
    elif any(isinstance(layer, keras.layers.Masking) for layer in layers_of(interface.model)):
        problem = "its Masking layer would no longer recognize padding"
    elif autoencoder and not _returns_negatives(interface):
        problem = "the autoencoder cannot return negative values. Remove the activation of its last layer"
    else:
        # A deviation below the resolution of float32 is that of a constant feature.
        std = np.where(variance > np.square(1e-7 * mean), np.sqrt(variance), 1.0)
        return replace(first, scaling=Scaling.OTHER, mean=tuple(mean.tolist()), std=tuple(std.tolist()))
    raise ConfigError(f"the input of model {interface.model.name} cannot be standardized: {problem}")


@contextlib.contextmanager
def standardizing(model: keras.Model, described: Input, *, autoencoder: bool) -> Iterator[None]:
    """Make the model take raw values during the block. Its weights, names and compile settings stay the same."""
    call = model.call

    def standardize(x: Any) -> Any:
        return (x - tf.constant(described.mean, x.dtype)) / tf.constant(described.std, x.dtype)

    def restore(y: Any) -> Any:
        return y * tf.constant(described.std, y.dtype) + tf.constant(described.mean, y.dtype)

    def on_raw_values(inputs: Any, **options: Any) -> Any:
        output = call(keras.tree.map_structure(standardize, inputs), **options)
        return keras.tree.map_structure(restore, output) if autoencoder else output

    with mock.patch.object(model, "call", on_raw_values):
        yield


def _read(path: Path) -> tuple[Any, Any]:
    try:
        found = json.loads(path.read_bytes())
        return np.array(found["mean"], float), np.array(found["variance"], float)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError(
            f"{path} has no readable mean and variance ({error}). Create it with `fleetfed data describe --json`"
        ) from error


def _returns_negatives(interface: Interface) -> bool:
    x = np.random.default_rng(0).normal(size=(16, *interface.inputs[0].shape))
    return bool(np.min(keras.tree.flatten(interface.call([x], training=False))[0]) < 0)
