"""The optimizer that a model was compiled with, and how it combines with a run's settings."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, fields
from typing import Annotated, Any, Final

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.optimizers import RmsProp
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire.messages import Optimizer, Training

Rate = Annotated[float, Range(1e-9, 1e3)]
Schedule = Annotated[dict[str, Rate], Length(1, 1000)]
"""Maps a round to the learning rate that applies from that round on. The keys are strings, as in TOML."""

_DEFAULT_ADAM_LEARNING_RATE: Final = 0.001
_SCHEDULE_SAMPLE_ROUNDS: Final = (*range(1, 500), *(round(500 * 1.02**step) for step in range(385)))
"""The rounds at which a function is sampled: each of the first 500, and then every 2 % up to a million."""


@dataclass(frozen=True, kw_only=True)
class OptimizerSettings:
    """The settings of the devices' optimizer. Omitted settings are those that the model was compiled with.

    Attributes:
        optimizer: The devices' optimizer. The update rules are the same as in Keras. Defaults to the model's compiled
            optimizer, or else to that of its recipe, which `fleetfed model check` prints. If you choose another one,
            none of the model's settings applies.
        learning_rate: The learning rate for local training, or a schedule by round, such as ``{1 = 1e-3, 80 = 2e-4}``.
            Rounds count from the model's publication. Defaults to the model's. With another optimizer, it defaults to
            0.05 for SGD and 0.001 for the others. If you set this or ``optimizer``, a classifier does not pace itself.
        momentum: The momentum for SGD. Other optimizers ignore it. Defaults to the compiled one, or 0.9.
        beta1: The decay rate of the first moment. SGD and RMSprop ignore it. Defaults to the compiled one, or 0.9.
        beta2: The decay rate of the second moment, which is RMSprop's ``rho``. SGD ignores it. Defaults to the compiled
            one, and otherwise to 0.9 for RMSprop and 0.999 for the others.
        epsilon: A small constant for numerical stability. SGD ignores it. Defaults to the compiled one, or 1e-7.
        nesterov: Whether SGD uses Nesterov momentum. Defaults to the compiled setting, or false.
        weight_decay: The weight decay. Each step shrinks the weights by this value times the learning rate. Defaults to
            the compiled one, or 0. With ``adamw``, 0 selects 0.004.
        clip_norm: The norm to which each tensor's gradient is clipped. The model must have been built with support for
            clipping. Defaults to the compiled ``clipnorm``. 0 disables clipping.
    """

    optimizer: Optimizer | None = None
    learning_rate: Rate | Schedule | None = None
    momentum: Annotated[float, Range(0.0, 0.9999)] | None = None
    beta1: Annotated[float, Range(0.0, 0.9999)] | None = None
    beta2: Annotated[float, Range(0.0, 0.999999)] | None = None
    epsilon: Annotated[float, Range(1e-12, 1.0)] | None = None
    nesterov: bool | None = None
    weight_decay: Annotated[float, Range(0.0, 1e3)] | None = None
    clip_norm: Annotated[float, Range(0.0, 1e6)] | None = None

    def __post_init__(self) -> None:
        rates = self.learning_rate
        if isinstance(rates, dict) and not ("1" in rates and all(map(str.isdecimal, rates))):
            raise ConfigError(
                f"the keys of a schedule must be round numbers and include 1, found {', '.join(rates)[:80]}"
            )

    def for_round(self, round_: int, compiled: OptimizerSettings | None) -> Training:
        """Return the training settings of one round.

        Args:
            round_: The position in the learning rate's schedule, from 1.
            compiled: The model's compiled optimizer, which supplies the omitted settings.
        """
        settings = _explicit_settings(self)
        if compiled is not None and self.optimizer in (None, compiled.optimizer):
            settings = _explicit_settings(compiled) | settings
        if settings.get("optimizer", Optimizer.SGD) is not Optimizer.SGD:
            settings.setdefault("learning_rate", _DEFAULT_ADAM_LEARNING_RATE)
        if settings.get("optimizer") is Optimizer.RMSPROP:
            settings.setdefault("beta2", RmsProp().rho)
        if isinstance(rates := settings.get("learning_rate"), dict):
            settings["learning_rate"] = rates[
                max((start_round for start_round in rates if int(start_round) <= round_), key=int)
            ]
        return Training(**settings)


def _explicit_settings(settings: OptimizerSettings) -> dict[str, Any]:
    return {
        setting.name: value for setting in fields(settings) if (value := getattr(settings, setting.name)) is not None
    }


def as_schedule(function: Callable[[int], Any]) -> dict[str, float]:
    """Return the `Schedule` of a function of the round number. A Keras schedule advances by one step per round."""
    first_round_offset = 1 if hasattr(function, "get_config") else 0
    schedule: dict[str, float] = {}
    last_rate = None
    for round_ in _SCHEDULE_SAMPLE_ROUNDS:
        # Clamp the rate: a decay may end at 0, which is not a valid learning rate.
        if (rate := max(float(function(round_ - first_round_offset)), 1e-9)) != last_rate:
            schedule[str(round_)] = last_rate = rate
    return schedule
