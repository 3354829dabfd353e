"""Build a model from a TOML file that describes its channels. docs/how-to/sensors.md documents the file."""

from __future__ import annotations

import json
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Final

from fleetfed.models import keras_source, tflite_source
from fleetfed.models.assembly.built import BuiltModel, check_names, scaled_on_device
from fleetfed.models.assembly.names import valid_name
from fleetfed.shared import config
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard, Scaling
from fleetfed.shared.model.series import MAX_CHANNELS, MAX_WINDOW_ROWS, Channel, Period, Series, ValidRange
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.system import extras

BUILT_IN_MODELS: Final = ("detector", "forecaster", "classifier")
_DEFAULT_WINDOW_ROWS: Final = 30
_DEFAULT_MAX_GAP_PERIODS: Final = 5
_STANDARD_DEVIATIONS_PER_RANGE: Final = 20
"""To standardize a Keras forecaster, each channel's standard deviation is taken as its range divided by this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ChannelTable:
    """One entry of ``channels``, with the fields of `Channel`. ``max_gap`` defaults to five periods."""

    unit: Annotated[str, Length(0, 100)] = ""
    range: ValidRange
    max_gap: Annotated[float, Range(0.0, 1e9)] = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Description:
    """The content of the file.

    Attributes:
        model: one of `BUILT_IN_MODELS`, or the user's model as for `fleetfed model build`.
        period, horizon: as in `Series`.
        window: the number of rows in a window. It defaults to 30, or to the input length of the user's model.
        classes: the names of a classifier's classes.
        channels: the channels by name, in the order of the model's input.
    """

    model: str
    period: Period
    window: Annotated[int, Range(2, MAX_WINDOW_ROWS)] | None = None
    horizon: Annotated[int, Range(0, MAX_WINDOW_ROWS)] = 0
    classes: Annotated[tuple[Annotated[str, Length(1, 100)], ...], Length(0, 256)] = ()
    channels: Annotated[dict[str, ChannelTable], Length(1, MAX_CHANNELS)]

    def __post_init__(self) -> None:
        if problem := self.series.find_problem():
            raise ConfigError(problem)
        if len(self.classes) == 1 or len(set(self.classes)) != len(self.classes):
            raise ConfigError("`classes` must list at least two names, and each only once")
        if self.model not in BUILT_IN_MODELS:
            return
        if bool(self.horizon) != (self.model == "forecaster"):
            raise ConfigError("a forecaster needs `horizon`, the number of periods ahead. Other models take none")
        if bool(self.classes) != (self.model == "classifier"):
            raise ConfigError('a classifier needs `classes`, such as ["normal", "worn"]. Other models take none')

    @property
    def series(self) -> Series:
        """The time series definition that goes into the model card."""
        channels = []
        for name, table in self.channels.items():
            max_gap = table.max_gap or _DEFAULT_MAX_GAP_PERIODS * self.period
            channels.append(Channel(name=name, unit=table.unit, range=table.range, max_gap=max_gap))
        is_built_in = self.model in BUILT_IN_MODELS and self.horizon > 0
        return Series(period=self.period, horizon=self.horizon, channels=tuple(channels), earlier_days=is_built_in)


def is_description(source: str | Path) -> bool:
    """Return whether a model's name refers to a TOML file that describes sensor channels."""
    return Path(source).suffix == ".toml"


def build(path: Path, seed: int = 0) -> BuiltModel:
    """Build the model that a file describes. The card of a built-in model does not depend on the seed.

    Raises:
        ConfigError: the file is invalid, or the user's model does not fit its channels.
    """
    if not path.is_file():
        raise ConfigError(f"{path}: no such file")
    description = config.load(Description, path)
    name = valid_name(path.stem)
    check_names(name, description.classes, len(description.classes))
    if description.model in BUILT_IN_MODELS:
        extras.require("coordinator", "ai_edge_litert", purpose="building a model")
        from fleetfed.models.sensors.networks import build_network

        built = build_network(
            name, description.series, description.window or _DEFAULT_WINDOW_ROWS, description.classes, seed
        )
    else:
        built = _build_custom(description, path)
    # Only an unscaled detector gets per-device scaling. Other models expect the values that they were trained on.
    if built.card.is_detector and built.card.inputs[0].scaling is Scaling.NONE:
        built = scaled_on_device(built)
    card = _describe(replace(built.card, name=name), description)
    if problem := card.find_series_problem():
        raise ConfigError(f"{path}: {problem}")
    if description.window not in (None, card.window):
        raise ConfigError(f"{path}: `window` is {description.window}, but the model takes {card.window} rows")
    try:
        return replace(built, card=ModelCard.decode(card.encode()))
    except RemoteProtocolError as error:
        raise ConfigError(f"{path}: {error.detail}") from error


def _build_custom(description: Description, path: Path) -> BuiltModel:
    source = description.model
    if tflite_source.is_tflite(source):
        file = path.parent / source
        is_classifier = description.classes and tflite_source.is_ordinary(file)
        return tflite_source.build(file, objective="classification" if is_classifier else "")
    if not keras_source.is_keras_model(source):
        choices = f"{', '.join(BUILT_IN_MODELS)}, a .tflite or .keras file, or file.py:function"
        raise ConfigError(f"{path}: `model` is {source!r}, but must be {choices}")
    if (path.parent / source.partition(":")[0]).exists():
        source = str(path.parent / source)
    if not description.horizon:
        return keras_source.build(source)
    ranges = [channel.range for channel in description.channels.values()]
    statistics = {
        "mean": [(low + high) / 2 for low, high in ranges],
        "variance": [((high - low) / _STANDARD_DEVIATIONS_PER_RANGE) ** 2 for low, high in ranges],
    }
    with tempfile.NamedTemporaryFile("w", suffix=".json") as scales:
        json.dump(statistics, scales)
        scales.flush()
        return keras_source.build(source, "--objective=forecast", f"--standardize={scales.name}")


def _describe(card: ModelCard, description: Description) -> ModelCard:
    series = description.series
    # The user's file may be an export of the built-in forecaster.
    if card.series is not None and card.series.earlier_days:
        series = replace(series, earlier_days=True)
    card = replace(card, series=series)
    if len(card.outputs) == 1:
        names = description.classes or card.class_names
        card = replace(card, outputs=(replace(card.output, class_names=names, forecasts=description.horizon > 0),))
    return card
