"""The built-in detector, forecaster and classifier. They are written with the importer's primitives.

None needs statistics of the fleet. The detector takes values that each device has standardized. The other two scale
each window by its own spread, and by the ranges in the card.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from fleetfed.models.builder.assembly import DEFAULT_BATCH, BuiltModel, assemble
from fleetfed.models.importer.autodiff import functions as f
from fleetfed.models.importer.autodiff.products import matmul
from fleetfed.models.importer.autodiff.shapes import concatenate, cut_axis
from fleetfed.models.importer.autodiff.tensor import Tensor, total
from fleetfed.models.importer.program import Program, Variables, Weight
from fleetfed.models.importer.signatures import write_program
from fleetfed.models.zoo import initial_weights
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import Input, Output, Scaling, Task
from fleetfed.shared.model.compiled import OptimizerSettings
from fleetfed.shared.model.series import Series
from fleetfed.shared.wire.messages import Optimizer

VERSION: Final = 1
"""Raised whenever the same description would give another file."""
_LEARNING_RATE: Final = 1e-3
_HIDDEN: Final = 64
_LARGEST_CODE: Final = 8
_FILTERS: Final = 16
_FILTER_ROWS: Final = 5
_RESOLUTION: Final = 1e-3
"""The fraction of a channel's range that counts as the spread of a constant window."""


def build_network(name: str, series: Series, window: int, classes: Sequence[str], seed: int) -> BuiltModel:
    """Return a classifier if there are classes, a forecaster if there is a horizon, and otherwise a detector."""
    if classes:
        program = _classifier(series, window, len(classes))
    elif series.horizon:
        program = _forecaster(series, window)
    else:
        program = _detector(window, len(series.channels))
    data, card = write_program(
        program,
        batch=DEFAULT_BATCH,
        clip=False,
        metadata={},
        name=name,
        builder=f"fleetfed sensors {VERSION}",
        optimizer=OptimizerSettings(optimizer=Optimizer.ADAM, learning_rate=_LEARNING_RATE),
    )
    return assemble(data, card, initial_weights(card, seed), "float32")


def _detector(window: int, channels: int) -> Program:
    """Return a dense autoencoder. Its code is much smaller than a window, so that it cannot copy a fault."""
    size = window * channels
    code = min(max(size // 8, 1), _LARGEST_CODE)

    def forward(variables: Variables, feeds: Mapping[str, Tensor]) -> list[Tensor]:
        x = feeds["x"]
        encoded = _perceptron(variables, "encoder", _flat(x))
        return [_perceptron(variables, "decoder", encoded).reshape(*x.shape)]

    shape = (window, channels)
    return Program(
        inputs=(Input(shape=shape, scaling=Scaling.DEVICE),),
        outputs=(Output(shape=shape, task=Task.RECONSTRUCTION, loss="mean_squared_error", steps=(window,)),),
        weights=_weights("encoder", size, _HIDDEN, code) | _weights("decoder", code, _HIDDEN, size),
        forward=forward,
    )


def _forecaster(series: Series, window: int) -> Program:
    """Return a model of the change from the last row, with reversible instance normalization (Kim et al. 2022)."""
    channels, widths = len(series.channels), _widths(series)

    def forward(variables: Variables, feeds: Mapping[str, Tensor]) -> list[Tensor]:
        x = feeds["x"]
        last = cut_axis(x, 1, window - 1, None)
        changes = (x - last) / widths
        spread = _spread(changes)
        change = _perceptron(variables, "dense", _flat(changes / spread))
        return [_flat(last) + change * _flat(spread) * widths]

    return Program(
        inputs=(Input(shape=(window, channels), scaling=Scaling.OTHER),),
        outputs=(Output(shape=(channels,), task=Task.REGRESSION, loss="mean_absolute_error"),),
        weights=_weights("dense", window * channels, _HIDDEN, channels),
        forward=forward,
        # Squares would chase the jumps that no window announces. The loss is in percent of each range.
        distance=lambda difference: f.absolute(difference / (widths / 100)),
    )


def _classifier(series: Series, window: int, classes: int) -> Program:
    """Return a model of each channel's level and spread, and of short patterns anywhere in the window."""
    channels, widths = len(series.channels), _widths(series)
    centers = np.array([np.mean(channel.range) for channel in series.channels], np.float32)
    rows = min(_FILTER_ROWS, window)
    places = window - rows + 1

    def forward(variables: Variables, feeds: Mapping[str, Tensor]) -> list[Tensor]:
        x = (feeds["x"] - centers) / widths
        level = _mean_over_rows(x)
        spread = _spread(x - level)
        shape = (x - level) / spread
        patches = concatenate([cut_axis(shape, 1, row, row + places) for row in range(rows)], 2)
        filtered = f.relu(_dense(variables, "filters_0", patches.reshape(-1, rows * channels)))
        patterns = _mean_over_rows(filtered.reshape(x.shape[0], places, _FILTERS))
        # The constants bring usual levels and spreads to about 1.
        features = concatenate([_flat(level * 8.0), _flat(f.log(spread * 50.0)), _flat(patterns)], 1)
        return [_perceptron(variables, "dense", features)]

    head = _weights("dense", 2 * channels + _FILTERS, _HIDDEN, classes)
    return Program(
        inputs=(Input(shape=(window, channels), scaling=Scaling.OTHER),),
        outputs=(Output(shape=(classes,), classes=classes, probabilities=True),),
        weights=_weights("filters", rows * channels, _FILTERS) | head,
        forward=forward,
    )


def _weights(name: str, *sizes: int) -> dict[str, Weight]:
    """Return the weights of consecutive dense layers. They get their first values later."""
    weights = {}
    for number, (inputs, outputs) in enumerate(itertools.pairwise(sizes)):
        weights[f"{name}_{number}/kernel"] = Weight(np.zeros((inputs, outputs), np.float32))
        weights[f"{name}_{number}/bias"] = Weight(np.zeros(outputs, np.float32))
    return weights


def _dense(variables: Variables, name: str, x: Tensor) -> Tensor:
    return matmul(x, variables.read(f"{name}/kernel")) + variables.read(f"{name}/bias")


def _perceptron(variables: Variables, name: str, x: Tensor) -> Tensor:
    hidden = f.relu(_dense(variables, f"{name}_0", x))
    return _dense(variables, f"{name}_1", hidden)


def _widths(series: Series) -> Array:
    return np.array([np.ptp(channel.range) for channel in series.channels], np.float32)


def _flat(x: Tensor) -> Tensor:
    return x.reshape(x.shape[0], -1)


def _mean_over_rows(x: Tensor) -> Tensor:
    return total(x, [1]) * (1 / x.shape[1])


def _spread(x: Tensor) -> Tensor:
    return f.sqrt(_mean_over_rows(f.square(x)) + _RESOLUTION**2)
