"""Wrap a model in constants, so that its file takes and returns raw values while its layers see values around 1.

===========  ==========================================================
classifier   ``net((x - mean) / std)``
autoencoder  ``net((x - mean) / std) * std + mean``
regression   ``net((x - mean) / std) * target_std + target_mean``
forecaster   ``net((x - last) / std) * std + last``, with x's last row
===========  ==========================================================
"""

from __future__ import annotations

import contextlib
import json
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest import mock

import keras
import numpy as np
import tensorflow as tf

from fleetfed.models.builder.interface import Interface
from fleetfed.models.builder.layers import layers_of
from fleetfed.models.builder.losses import is_distance, is_linear
from fleetfed.models.builder.programs import Programs
from fleetfed.models.builder.scaling import find_scalings
from fleetfed.shared.aggregate.statistics import Statistics
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Input, ModelCard, Output, Scaling, Task, main_output
from fleetfed.shared.model.scoring.scores import last_row, output_moments

_MOMENT_NAMES: Final = ("mean", "variance", "target_mean", "target_variance")


@dataclass(frozen=True, slots=True)
class Standardization:
    """A model's first input and its main output, with the constants that the file applies to them."""

    input: Input
    output: Output

    @property
    def output_moments(self) -> tuple[Any, Any]:
        """The mean and the standard deviation that scale the output back, or (None, None)."""
        return output_moments(self.input, self.output) or (None, None)

    def describe(self, card: ModelCard) -> ModelCard:
        """Return the card with the constants."""
        if self.input.std:
            card = replace(card, inputs=(self.input,))
        if self.output.std:
            card = replace(card, outputs=(replace(card.output, mean=self.output.mean, std=self.output.std),))
        return card

    @contextlib.contextmanager
    def applied_to(self, model: keras.Model) -> Iterator[None]:
        """Make the model take raw values during the block. Its weights, names and compile settings stay the same."""
        call = model.call
        output_mean, output_std = self.output_moments

        def standardize(x: Any) -> Any:
            center = x[:, -1:] if self.output.forecasts else tf.constant(self.input.mean, x.dtype)
            return (x - center) / tf.constant(self.input.std, x.dtype)

        def restore(x: Any, y: Any) -> Any:
            center = last_row(x, self.output) if self.output.forecasts else tf.constant(output_mean, y.dtype)
            return y * tf.constant(output_std, y.dtype) + tf.cast(center, y.dtype)

        def on_raw_values(inputs: Any, **options: Any) -> Any:
            output = call(keras.tree.map_structure(standardize, inputs) if self.input.std else inputs, **options)
            if output_std is None:
                return output
            return keras.tree.map_structure(partial(restore, keras.tree.flatten(inputs)[0]), output)

        with mock.patch.object(model, "call", on_raw_values):
            yield


def choose_standardization(programs: Programs, statistics: Statistics | Path | None) -> Standardization | None:
    """Return the constants for a model, or None if it gets none. Without statistics, a forecaster's deviations are 1.

    Raises:
        ConfigError: The statistics cannot be read, or the model cannot use them.
    """
    first = programs.interface.inputs[0]
    output = main_output(programs.objective.outputs)
    if statistics is None:
        if not output.forecasts:
            return None
        channels = first.shape[-1]
        return Standardization(_standardized_input(programs, np.zeros(channels), np.ones(channels)), output)
    mean, variance, target_mean, target_variance = _read_moments(statistics)
    if _can_scale_targets(programs) and target_mean.size == math.prod(output.shape):
        output = replace(output, mean=tuple(target_mean.tolist()), std=_deviations(target_mean, target_variance))
        if not mean.size or find_scalings(programs.interface) != [Scaling.NONE]:
            return Standardization(first, output)
    elif not mean.size:
        raise ConfigError(
            f"the targets of model {programs.interface.model.name} cannot be scaled: it needs a single output of their "
            "size without an activation, and the loss mse, mae, huber or log_cosh"
        )
    return Standardization(_standardized_input(programs, mean, variance), output)


def _can_scale_targets(programs: Programs) -> bool:
    output, *others = programs.objective.outputs
    if others or output.task is not Task.REGRESSION or output.forecasts or output.autoencodes:
        return False
    return is_distance(output) and is_linear(programs.infer.outputs[0])


def _standardized_input(programs: Programs, mean: Any, variance: Any) -> Input:
    """Return the model's only input with the mean and standard deviation of each feature."""
    interface = programs.interface
    first = programs.interface.inputs[0]
    output = main_output(programs.objective.outputs)
    returns_rows = output.forecasts or output.autoencodes or output.task is Task.RECONSTRUCTION
    if programs.takes_integers() != [False]:
        problem = "it needs a single input of measured values, not token IDs"
    elif mean.shape != first.shape[-1:]:
        problem = f"the statistics have {mean.size} features, but the input's last axis has {first.shape[-1]}"
    elif find_scalings(interface) != [Scaling.NONE]:
        problem = "it already rescales its input. Remove that layer"
    elif any(isinstance(layer, keras.layers.Masking) for layer in layers_of(interface.model)):
        problem = "its Masking layer would no longer recognize padding"
    elif returns_rows and not (is_linear(programs.infer.outputs[0]) or _returns_negatives(interface)):
        problem = "it cannot return negative values. Remove the activation of its last layer"
    else:
        return replace(first, scaling=Scaling.OTHER, mean=tuple(mean.tolist()), std=_deviations(mean, variance))
    if output.forecasts:
        raise ConfigError(f"model {interface.model.name} cannot predict the change from the last row: {problem}")
    raise ConfigError(f"the input of model {interface.model.name} cannot be standardized: {problem}")


def _deviations(mean: Any, variance: Any) -> tuple[float, ...]:
    # A standard deviation below the resolution of float32 indicates a constant feature.
    return tuple(np.where(variance > np.square(1e-7 * mean), np.sqrt(variance), 1.0).tolist())


def _read_moments(statistics: Statistics | Path) -> list[Any]:
    """Return the `_MOMENT_NAMES` as flat arrays. Either the input's or the targets' moments may be empty."""
    if isinstance(statistics, Statistics):
        return [getattr(statistics, name) for name in _MOMENT_NAMES]
    problem, remedy = (
        f"{statistics} has no readable mean and variance",
        "Create it with `fleetfed data describe --json`",
    )
    try:
        table = dict(json.loads(statistics.read_bytes()))
        moments = [np.array(table.get(name, ()), float).ravel() for name in _MOMENT_NAMES]
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(f"{problem} ({error}). {remedy}") from error
    sizes = [moment.size for moment in moments]
    if not any(sizes) or sizes[0::2] != sizes[1::2]:
        raise ConfigError(f"{problem}. {remedy}")
    return moments


def _returns_negatives(interface: Interface) -> bool:
    x = np.random.default_rng(0).normal(size=(16, *interface.inputs[0].shape))
    return bool(np.min(keras.tree.flatten(interface.call([x], training=False))[0]) < 0)
