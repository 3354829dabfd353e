"""Read the optimizer that a Keras model was compiled with."""

from __future__ import annotations

from typing import Any, Final

import keras

from fleetfed.shared.config import build
from fleetfed.shared.model.compiled import OptimizerSettings, as_schedule

_OPTIMIZER_NAME_BY_CLASS: Final = {
    keras.optimizers.SGD: "sgd",
    keras.optimizers.Adam: "adam",
    keras.optimizers.AdamW: "adamw",
    keras.optimizers.Nadam: "nadam",
}
_SETTING_BY_KERAS_OPTION: Final = {"beta_1": "beta1", "beta_2": "beta2", "clipnorm": "clip_norm"}
_COMMON_OPTIONS: Final = ("weight_decay", "clipnorm")
_OPTIMIZER_SPECIFIC_OPTIONS: Final = ("momentum", "nesterov", "beta_1", "beta_2", "epsilon")
_REMEDY_BY_UNSUPPORTED_OPTION: Final = {
    "amsgrad": "Devices use plain Adam",
    "clipvalue": "Use clipnorm instead",
    "global_clipnorm": "Use clipnorm instead",
    "use_ema": "The fleet averages the devices' weights instead",
    "gradient_accumulation_steps": "Build the model with a larger --batch instead",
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
    kind = _OPTIMIZER_NAME_BY_CLASS.get(type(optimizer))
    config = {
        key: getattr(optimizer, key, None)
        for key in (*_COMMON_OPTIONS, *_OPTIMIZER_SPECIFIC_OPTIONS, *_REMEDY_BY_UNSUPPORTED_OPTION)
    }
    if kind == "adamw" and not optimizer.weight_decay:
        # In a plan, AdamW with a weight decay of 0 would get the default decay, so use plain Adam.
        kind = "adam"
    notes = [
        f"The optimizer's {key} is ignored. {remedy}."
        for key, remedy in _REMEDY_BY_UNSUPPORTED_OPTION.items()
        if config.get(key)
    ]
    keys = (*_COMMON_OPTIONS, *_OPTIMIZER_SPECIFIC_OPTIONS) if kind else _COMMON_OPTIONS
    table: dict[str, Any] = {
        _SETTING_BY_KERAS_OPTION.get(key, key): config[key] for key in keys if config.get(key) is not None
    }
    # RMSprop's learning rate carries over to Adam. The rates of other unsupported optimizers have different scales.
    if kind or isinstance(optimizer, keras.optimizers.RMSprop):
        table["learning_rate"] = _learning_rate(optimizer)
    if isinstance(table.get("learning_rate"), dict):
        notes.append(
            "The learning rate schedule advances by one step per round, not per batch. Give its lengths in rounds."
        )
    if not kind:
        rate = "the same learning rate" if "learning_rate" in table else "a learning rate of 0.001"
        notes.append(
            f"Devices cannot run {name}, so they use Adam with {rate}. They support SGD, Adam, AdamW and Nadam."
        )
    return build(OptimizerSettings, table | {"optimizer": kind or "adam"}, where=f"the model's {name}"), notes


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
