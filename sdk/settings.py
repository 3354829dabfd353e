"""Turn keyword arguments into the ``[rounds]`` table of ``coordinator.toml``."""

from __future__ import annotations

import difflib
from collections.abc import Callable, Mapping
from dataclasses import fields
from typing import Any, Final

import numpy as np

from fleetfed.cloud_coordinator.coordinator.settings.aggregation import SecureConfig
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig, SelectionConfig, TrainingConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.compiled import as_schedule

LearningRate = float | Mapping[Any, Any] | Callable[[int], float]
"""A constant, a schedule as in ``coordinator.toml``, or a function of the round number."""

_NESTED_TABLES: Final = {"selection": SelectionConfig, "training": TrainingConfig, "aggregation": SecureConfig}
_TABLE_BY_SETTING: Final = {field.name: name for name, table in _NESTED_TABLES.items() for field in fields(table)}
_KNOWN_SETTINGS: Final = sorted(_TABLE_BY_SETTING.keys() | {field.name for field in fields(RoundConfig)})
_MODEL_SETTING_HINT: Final = (
    "It is part of the model. Pass it to fleetfed.build(model, …), and use the result as the model"
)
_MISPLACED_SETTING_HINTS: Final = {
    "epsilon": "Pass privacy={'epsilon': …} for differential privacy, or training={'epsilon': …} for Adam",
    **dict.fromkeys(("loss", "batch_size", "class_names", "objective", "frozen"), _MODEL_SETTING_HINT),
    **dict.fromkeys(("input_range", "label_file", "examples", "rehearse"), _MODEL_SETTING_HINT),
    **dict.fromkeys(("combine", "scaffold"), "It needs individual updates, which are available only in a simulation"),
    "server_optimizer": "Pass it to `simulate` as `server`. For a running fleet, set [optimizer] in coordinator.toml",
    "batch": "The batch size is called `batch_size`",
    "checkpoint": "A running fleet resumes automatically after a crash",
    **dict.fromkeys(
        ("validation", "validation_data", "server", "clips", "patch"), "For a running fleet, set it in coordinator.toml"
    ),
}


def rounds_table(rounds: int, settings: Mapping[str, Any], **named: Any) -> dict[str, Any]:
    """Return the table for this many rounds, with each setting in the table that it belongs to.

    ``named`` has the settings that the caller takes as named arguments. A value of None selects the default.

    Raises:
        ConfigError: a name is unknown, or there is no round.
    """
    if rounds < 1:
        raise ConfigError(f"`rounds` must be at least 1, got {rounds}")
    for name in settings:
        if name in _MISPLACED_SETTING_HINTS:
            raise ConfigError(f"`{name}` cannot be set here. {_MISPLACED_SETTING_HINTS[name]}")
        if name not in _KNOWN_SETTINGS:
            suggestions = difflib.get_close_matches(name, _KNOWN_SETTINGS, n=1)
            hint = f"Did you mean {suggestions[0]}?" if suggestions else f"Valid settings: {', '.join(_KNOWN_SETTINGS)}"
            raise ConfigError(f"there is no setting named {name}. {hint}")
    table = nest(as_toml({"rounds": rounds, **named, **settings}))
    training = table.get("training", {})
    if callable(training.get("learning_rate")):
        training["learning_rate"] = as_schedule(training["learning_rate"])
    if isinstance(weights := training.get("class_weight"), dict):
        # Keras uses class indices as keys, but a table's keys are strings.
        training["class_weight"] = {str(label): weight for label, weight in weights.items()}
    return table | {"training": training}


def nest(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Move the keyword arguments that belong to ``selection``, ``training`` or ``aggregation`` into these tables.

    >>> nest({"rounds": 3, "fraction": 0.5})
    {'rounds': 3, 'selection': {'fraction': 0.5}}

    Raises:
        ConfigError: one of those tables is not a dictionary.
    """
    for name in _NESTED_TABLES:
        if not isinstance(settings.get(name, {}), Mapping):
            raise ConfigError(f"`{name}` must be a dictionary of settings, got {settings[name]!r}")
    # Do not move `epsilon`, so that it is rejected later: a user who means the privacy budget must not set Adam's.
    moved = [name for name in settings if name in _TABLE_BY_SETTING and name not in _MISPLACED_SETTING_HINTS]
    table = {name: value for name, value in settings.items() if name not in moved}
    for name in moved:
        table_name = _TABLE_BY_SETTING[name]
        table[table_name] = {**table.get(table_name, {}), name: settings[name]}
    return table


def as_toml(value: Any) -> Any:
    """Return a value in the types that a TOML file has: lists for tuples, and Python's numbers for NumPy's."""
    if isinstance(value, Mapping):
        return {str(name): as_toml(item) for name, item in value.items() if item is not None}
    if isinstance(value, list | tuple):
        return [as_toml(item) for item in value]
    return value.item() if isinstance(value, np.generic) else value
