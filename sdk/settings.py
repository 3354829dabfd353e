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

_TABLES: Final = {"selection": SelectionConfig, "training": TrainingConfig, "aggregation": SecureConfig}
_TABLE_OF: Final = {each.name: name for name, table in _TABLES.items() for each in fields(table)}
_KNOWN: Final = sorted(_TABLE_OF.keys() | {each.name for each in fields(RoundConfig)})
_BUILT_IN: Final = "It is part of the model. Pass it to fleetfed.build(model, …), and use the result as the model"
_ELSEWHERE: Final = {
    "epsilon": "Pass privacy={'epsilon': …} for differential privacy, or training={'epsilon': …} for Adam",
    **dict.fromkeys(("loss", "batch", "batch_size", "class_names", "objective", "frozen"), _BUILT_IN),
    **dict.fromkeys(("input_range", "label_file", "examples", "rehearse"), _BUILT_IN),
    **dict.fromkeys(("combine", "scaffold"), "It needs individual updates, which are available only in a simulation"),
    "checkpoint": "A running fleet resumes automatically after a crash",
    **dict.fromkeys(("validation", "server", "clips", "patch"), "For a running fleet, set it in coordinator.toml"),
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
        if name in _ELSEWHERE:
            raise ConfigError(f"`{name}` cannot be set here. {_ELSEWHERE[name]}")
        if name not in _KNOWN:
            close = difflib.get_close_matches(name, _KNOWN, n=1)
            hint = f"Did you mean {close[0]}?" if close else f"Valid settings: {', '.join(_KNOWN)}"
            raise ConfigError(f"there is no setting named {name}. {hint}")
    table = nest(as_toml({"rounds": rounds, **named, **settings}))
    training = table.get("training", {})
    if callable(training.get("learning_rate")):
        training["learning_rate"] = as_schedule(training["learning_rate"])
    if isinstance(weights := training.get("class_weight"), dict):
        # Keras's keys are class indices, but those of a table are strings.
        training["class_weight"] = {str(label): weight for label, weight in weights.items()}
    return table | {"training": training}


def nest(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Move the keyword arguments that belong to ``selection``, ``training`` or ``aggregation`` into these tables.

    >>> nest({"rounds": 3, "fraction": 0.5})
    {'rounds': 3, 'selection': {'fraction': 0.5}}

    Raises:
        ConfigError: one of those tables is not a dictionary.
    """
    for name in _TABLES:
        if not isinstance(settings.get(name, {}), Mapping):
            raise ConfigError(f"`{name}` must be a dictionary of settings, got {settings[name]!r}")
    # `epsilon` stays, and is rejected later. A user who means the privacy budget must not set Adam's.
    moved = [name for name in settings if name in _TABLE_OF and name not in _ELSEWHERE]
    table = {name: value for name, value in settings.items() if name not in moved}
    for name in moved:
        home = _TABLE_OF[name]
        table[home] = {**table.get(home, {}), name: settings[name]}
    return table


def as_toml(value: Any) -> Any:
    """Return a value in the types that a TOML file has: lists for tuples, and Python's numbers for NumPy's."""
    if isinstance(value, Mapping):
        return {str(name): as_toml(each) for name, each in value.items() if each is not None}
    if isinstance(value, list | tuple):
        return [as_toml(each) for each in value]
    return value.item() if isinstance(value, np.generic) else value
