"""The arguments of one `simulate` call."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fleetfed.cloud_coordinator.coordinator.training.custom_optimizer import Strategy
from fleetfed.sdk.callbacks import Callbacks
from fleetfed.sdk.data.sources import Data, FleetData
from fleetfed.sdk.settings import LearningRate, rounds_table
from fleetfed.sdk.simulation.rounds import Combine, Pace
from fleetfed.sdk.simulation.worker import TrainerFactory


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Arguments:
    """The arguments as the caller passed them. `simulate` describes them, and has their defaults."""

    model: Any
    data: FleetData | Sequence[Any] | Mapping[str, Any]
    rounds: int
    epochs: int | None
    batch_size: int | None
    learning_rate: LearningRate | None
    optimizer: str | None
    fraction: float | None
    mode: str | None
    validation: Data | None
    validation_data: Data | list[Any] | None
    holdout: float
    device_labels: Mapping[str, Mapping[str, str]] | None
    server: str | Mapping[str, Any] | Strategy | None
    clips: Mapping[str, Any] | None
    patch: Mapping[str, Any] | None
    policy: Mapping[str, Any] | None
    combine: Combine | None
    scaffold: bool
    trainer: TrainerFactory | None
    pace: Pace | None
    replay: str | Path | None
    stop: Callable[[dict[str, Any]], object] | None
    callbacks: Callbacks
    checkpoint: str | Path | None
    seed: int
    executor: Executor | Mapping[str, Executor] | None
    workers: int
    allow_low_score: bool
    progress: bool
    settings: Mapping[str, Any]

    @property
    def validation_set(self) -> Data | None:
        """The validation set under either of its names. Keras also takes ``[x, y]`` for ``(x, y)``."""
        if isinstance(self.validation_data, list):
            return tuple(self.validation_data)
        return self.validation if self.validation_data is None else self.validation_data

    def rounds_table(self) -> dict[str, Any]:
        """Return the ``[rounds]`` table with the settings that the caller chose.

        Raises:
            ConfigError: A name is unknown, or there is no round.
        """
        return rounds_table(
            self.rounds,
            self.settings,
            epochs=self.epochs,
            learning_rate=self.learning_rate,
            optimizer=self.optimizer,
            fraction=self.fraction,
            mode=self.mode,
        )
