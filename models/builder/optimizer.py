"""Read the optimizer that a Keras model was compiled with."""

from __future__ import annotations

from typing import Any, Final

import keras

from fleetfed.shared.config import build
from fleetfed.shared.model.compiled import OptimizerSettings, as_schedule
from fleetfed.shared.wire.messages import Optimizer

_OPTIMIZER_BY_CLASS: Final = {type(keras.optimizers.get(kind.value)): kind for kind in Optimizer}
_SETTING_BY_KERAS_OPTION: Final = {"beta_1": "beta1", "beta_2": "beta2", "rho": "beta2", "clipnorm": "clip_norm"}
_COMMON_OPTIONS: Final = ("weight_decay", "clipnorm")
_OPTIMIZER_SPECIFIC_OPTIONS: Final = ("momentum", "nesterov", "beta_1", "beta_2", "rho", "epsilon")
_REMEDY_BY_UNSUPPORTED_OPTION: Final = {
    "amsgrad": "Devices use plain Adam",
    "clipvalue": "Use clipnorm instead",
    "global_clipnorm": "Use clipnorm instead",
    "use_ema": "The fleet averages the devices' weights instead",
    "gradient_accumulation_steps": "Build the model with a larger --batch-size instead",
}
_REMEDY_BY_UNSUPPORTED_RMSPROP_OPTION: Final = {
    "momentum": "Devices use plain RMSprop, whose steps are smaller. Raise the learning rate, or use Adam",
    "centered": "Devices use plain RMSprop",
}


def read_optimizer(model: keras.Model) -> tuple[OptimizerSettings | None, list[str]]:
    """Return the model's optimizer, or None if it has none, and a note on everything that devices do differently.

    Raises:
        ConfigError: a setting is out of range.
    """
    optimizer = getattr(model, "optimizer", None)
    # Devices compute in float32, which needs no loss scaling.
    optimizer = getattr(optimizer, "inner_optimizer", optimizer)
    if optimizer is None:
        return None, []
    name = type(optimizer).__name__
    kind = _OPTIMIZER_BY_CLASS.get(type(optimizer))
    remedies = _REMEDY_BY_UNSUPPORTED_OPTION
    if kind is Optimizer.RMSPROP:
        remedies = remedies | _REMEDY_BY_UNSUPPORTED_RMSPROP_OPTION
    config = {key: getattr(optimizer, key, None) for key in (*_COMMON_OPTIONS, *_OPTIMIZER_SPECIFIC_OPTIONS, *remedies)}
    if kind is Optimizer.ADAMW and not optimizer.weight_decay:
        # In a plan, AdamW with a weight decay of 0 would get the default decay, so use plain Adam.
        kind = Optimizer.ADAM
    notes = [f"The optimizer's {key} is ignored. {remedy}." for key, remedy in remedies.items() if config[key]]
    keys = (*_COMMON_OPTIONS, *_OPTIMIZER_SPECIFIC_OPTIONS) if kind else _COMMON_OPTIONS
    table: dict[str, Any] = {
        _SETTING_BY_KERAS_OPTION.get(key, key): config[key]
        for key in keys
        if config[key] is not None and key not in remedies
    }
    # The learning rate of an unsupported optimizer does not carry over, because it has another scale than Adam's.
    if kind:
        table["learning_rate"] = _learning_rate(optimizer)
    if isinstance(table.get("learning_rate"), dict):
        notes.append(
            "The learning rate schedule advances by one step per round, not per batch. Give its lengths in rounds."
        )
    if not kind:
        supported = ", ".join(keras_class.__name__ for keras_class in _OPTIMIZER_BY_CLASS)
        notes.append(
            f"Devices cannot run {name}, so they use Adam with a learning rate of 0.001. They support {supported}."
        )
    table["optimizer"] = (kind or Optimizer.ADAM).value
    return build(OptimizerSettings, table, where=f"the model's {name}"), notes


def _learning_rate(optimizer: Any) -> float | dict[str, float]:
    """Return the learning rate, or its schedule. Keras exposes a schedule only through the optimizer's step counter."""

    def in_round(round_: int) -> float:
        optimizer.iterations.assign(round_ - 1)
        return float(optimizer.learning_rate)

    if isinstance(optimizer.learning_rate, keras.Variable) or optimizer.gradient_accumulation_steps:
        # Keras stores a float32, which would show 0.001 as 0.0010000000475.
        return float(f"{float(optimizer.learning_rate):.7g}")
    saved_iterations = int(optimizer.iterations)
    try:
        return as_schedule(in_round)
    finally:
        optimizer.iterations.assign(saved_iterations)
