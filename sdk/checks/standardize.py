"""Decide whether a model needs standardized inputs or targets, and build it with them."""

from __future__ import annotations

import json
import logging
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np

from fleetfed.cloud_coordinator.coordinator.settings.privacy import turns_privacy_off
from fleetfed.models import keras_source
from fleetfed.models.assembly.built import scaled_on_device
from fleetfed.models.builder import BuiltModel
from fleetfed.sdk.run import Run
from fleetfed.sdk.statistics import statistics
from fleetfed.shared.aggregate.baseline import has_baseline
from fleetfed.shared.aggregate.statistics import Statistics
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array, part_of
from fleetfed.shared.model.card import ModelCard, Scaling, Task
from fleetfed.shared.model.table import FLOAT32
from fleetfed.shared.model.untrained import has_trained_layers, is_untrained
from fleetfed.shared.wire.metric import Metric

_log = logging.getLogger(__name__)

_MIN_FEATURE_RMS: Final = 0.01
_MAX_FEATURE_RMS: Final = 5.0
"""Data needs no standardization if its largest root mean square of a feature is between these limits."""
_WARNING_PREFIX: Final = "the model needs standardized data"
BUILT_MODEL_REASON: Final = "it is built already"


def apply(
    model: BuiltModel,
    devices: Sequence[Examples],
    rebuild: Callable[[Statistics], BuiltModel],
    warn: Callable[[str], object],
    settings: Mapping[str, Any],
) -> BuiltModel | None:
    """Return the standardized form of a Keras model, or None if standardizing is unnecessary or impossible.

    Args:
        model: The model as it was built without statistics.
        devices: Each device's examples.
        rebuild: Builds the model again with statistics.
        warn: Gets the reason if the model needs standardization but cannot get it.
        settings: The run's settings. ``privacy`` and ``policy`` can forbid statistics.
    """
    if model.card.scales_on_device:
        return None
    if raw_parts := _raw_parts_among_several(model, devices):
        warn(
            f"{_WARNING_PREFIX}, but several inputs or outputs are not standardized automatically. "
            f"{_describe_raw(raw_parts)} Scale the data. See docs/how-to/statistics.md"
        )
    moments = required_statistics(model.card, devices, model.data)
    if moments is None:
        return None
    try:
        if model.card.is_detector and not devices[0].y.size:
            return scaled_on_device(model)
        _check_statistics_allowed(settings)
        return rebuild(moments)
    except ConfigError as error:
        warn(str(error))
        return None


def _check_statistics_allowed(settings: Mapping[str, Any]) -> None:
    """Raise `ConfigError` if a real fleet would reject statistics. The model file would reveal them to everyone."""
    policy = settings.get("policy")
    if "privacy" in settings and not turns_privacy_off(settings):
        reason = "differential privacy does not cover exact statistics"
    elif isinstance(policy, Mapping) and policy.get("exact_statistics") is False:
        reason = "the policy forbids exact statistics"
    else:
        return
    raise ConfigError(
        f"{_WARNING_PREFIX}, but {reason}, so it gets raw values and may learn little. "
        "Build it with public statistics: `fleetfed model build --standardize FILE`"
    )


def is_sensitive_to_scale(model: BuiltModel) -> bool:
    """Return whether data that is far from 1 may keep a model from learning, as far as its file shows."""
    card = model.card
    is_standardized = card.scales_on_device or (card.output.std and len(card.inputs) == 1)
    if not card.signatures or card.series is not None or is_standardized:
        return False
    return is_untrained(model.data, card)


def raw_data_warning(model: BuiltModel, devices: Sequence[Examples], reason: str) -> str:
    """Return a warning if a model needs standardization for these examples; else an empty string.

    ``reason`` says why it cannot get it.
    """
    if not devices or not is_sensitive_to_scale(model):
        return ""
    try:
        moments = required_statistics(model.card, devices, model.data)
    # This runs a regression, but `fleetfed init` must also work without a TFLite runtime.
    except ConfigError as error:
        _log.warning("the scale of the data is not checked: %s", error)
        return ""
    raw_parts = []
    if moments and moments.mean.size and _is_far_from_one(moments) and not model.card.inputs[0].std:
        raw_parts.append("inputs")
    if moments and moments.target_mean.size and not model.card.output.std:
        targets = replace(moments, mean=moments.target_mean, variance=moments.target_variance)
        if _is_far_from_one(targets):
            raw_parts.append("targets")
    remedy = (
        "Scale the data, or use the standardized model that `simulate` makes from a Keras model and arrays or files"
    )
    if among_several := _raw_parts_among_several(model, devices):
        raw_parts += among_several
        remedy = "Scale the data"
    if not raw_parts:
        return ""
    return f"{_WARNING_PREFIX}, but {reason}. {_describe_raw(raw_parts)} {remedy}. See docs/how-to/statistics.md"


def _describe_raw(parts: Sequence[str]) -> str:
    return f"Its {' and '.join(parts)} are far from 1, so it may learn little."


def _raw_parts_among_several(model: BuiltModel, devices: Sequence[Examples]) -> list[str]:
    """Name each of several float inputs, and each regression among several outputs, whose values are far from 1."""
    card = model.card
    has_several_inputs, has_several_outputs = len(card.inputs) > 1, len(card.outputs) > 1
    if not (has_several_inputs or has_several_outputs) or not is_sensitive_to_scale(model):
        return []
    parts = []
    if has_several_inputs and not has_trained_layers(model.data, card):
        for spec in card.inputs:
            is_unscaled = (spec.dtype, spec.scaling) == (FLOAT32, Scaling.NONE)
            if is_unscaled and _is_raw([part_of(device.x, spec.name) for device in devices]):
                parts.append(f"inputs {spec.name!r}")
    if has_several_outputs:
        for output in card.outputs:
            if output.task is Task.REGRESSION and _is_raw([part_of(device.y, output.name) for device in devices]):
                parts.append(f"targets {output.name!r}")
    return parts


def _is_raw(arrays: Sequence[Array]) -> bool:
    """Return whether the devices' values are far from 1. Bytes are not, because devices scale them."""
    tables = [values.reshape(-1, values.shape[-1] if values.ndim > 1 else 1) for values in arrays if values.size]
    if not tables or tables[0].dtype == np.uint8:
        return False
    squares = np.sum([np.nansum(np.square(table, dtype=np.float64), axis=0) for table in tables], axis=0)
    return _is_outside_limits(float(np.sqrt(squares.max() / sum(map(len, tables)))))


def required_statistics(card: ModelCard, devices: Sequence[Examples], file: bytes = b"") -> Statistics | None:
    """Return the devices' federated statistics if the model needs standardization, else None.

    The input's moments are empty if only the targets need standardization. A trained model needs none. A new head on a
    trained base may get standardized targets, but the base keeps its raw inputs.
    """
    if file and (not is_untrained(file, card) or _beats_baseline(file, card, devices[0])):
        return None
    no_moments = np.empty(0)
    inputs = None if file and has_trained_layers(file, card) else _input_statistics(card, devices)
    targets = _target_statistics(card, devices)
    if targets is None:
        return inputs
    if inputs is not None:
        return replace(inputs, target_mean=targets.mean, target_variance=targets.variance)
    if not _is_far_from_one(targets):
        return None
    return replace(
        targets, mean=no_moments, variance=no_moments, target_mean=targets.mean, target_variance=targets.variance
    )


def _beats_baseline(file: bytes, card: ModelCard, examples: Examples) -> bool:
    """Return whether a regression predicts better than the mean, as copied coefficients do even with a bias of zero."""
    if not _is_plain_regression(card):
        return False
    error = Run(model=file, card=card).evaluate(examples.x, examples.y)[Metric.ERROR]
    return error < float(np.abs(examples.y - examples.y.mean(axis=0)).mean())


def _is_plain_regression(card: ModelCard) -> bool:
    return has_baseline(card) and not card.output.forecasts and len(card.outputs) == 1


def _input_statistics(card: ModelCard, devices: Sequence[Examples]) -> Statistics | None:
    unscaled = [(spec.dtype, spec.scaling) for spec in card.inputs] == [(FLOAT32, Scaling.NONE)]
    if not (unscaled or card.output.forecasts) or devices[0].x.dtype == np.uint8:
        return None
    moments = _statistics([device.x for device in devices])
    return moments if moments and (card.output.forecasts or _is_far_from_one(moments)) else None


def _target_statistics(card: ModelCard, devices: Sequence[Examples]) -> Statistics | None:
    """Return the statistics of a regression's targets, with each of their values as a feature."""
    if not _is_plain_regression(card):
        return None
    return _statistics([device.y.reshape(len(device), -1).astype(np.float32) for device in devices])


def _statistics(arrays: Sequence[Array]) -> Statistics | None:
    try:
        return statistics(list(arrays), bins=0)
    except ConfigError as error:
        _log.warning("the data is not standardized automatically: %s", error)
        return None


def _is_far_from_one(moments: Statistics) -> bool:
    return _is_outside_limits(float(np.hypot(moments.mean, moments.std).max()))


def _is_outside_limits(largest_rms: float) -> bool:
    return largest_rms > _MAX_FEATURE_RMS or 0 < largest_rms < _MIN_FEATURE_RMS


def describe(card: ModelCard) -> str:
    """Return a sentence that explains how a model from `build` uses the statistics."""
    if card.scales_on_device:
        return "Each device standardizes the inputs with its own statistics"
    if card.output.forecasts:
        return "The model predicts the change from the last row, scaled with the devices' statistics"
    if card.inputs[0].std:
        subject = "inputs"
        targets = " and the targets" if card.output.std else ""
    else:
        subject = "targets"
        targets = ""
    return f"The {subject} are far from 1, so the model now standardizes them{targets} with the devices' statistics"


def build(source: str, options: Sequence[str], moments: Statistics, y: object = None) -> BuiltModel:
    """Build like `keras_source.build`, with an input and targets that are standardized with these statistics."""
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        names = ("mean", "variance", "target_mean", "target_variance")
        json.dump({name: getattr(moments, name).tolist() for name in names}, file)
        file.flush()
        return keras_source.build(source, *options, f"--standardize={file.name}", y=y)
