"""What a run started from, so that baselines can repeat its training."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import NoneType
from typing import Any, Self

from fleetfed.cloud_coordinator.coordinator.config import OptimizerConfig, OptimizerName
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.training.custom_optimizer import Strategy
from fleetfed.cloud_coordinator.coordinator.training.pace import choose_training
from fleetfed.cloud_coordinator.coordinator.training.server_state import ServerState
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.trainer import Floats, Trainer
from fleetfed.sdk.data.sources import DataSource
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import read_weights, write_weights
from fleetfed.shared.wire.messages import Training, TrainPurpose

Row = Mapping[str, Any]
"""A row of a run's history."""


@dataclass(frozen=True, slots=True, eq=False)
class InitialModel:
    """The model file that all baselines start from, with its card and its PyTorch module, if any."""

    file: bytes
    card: ModelCard
    module: Any = None

    @property
    def weights(self) -> Floats:
        """A copy of the weights, of shape (parameters,)."""
        return read_weights(self.file, self.card.table)

    def open(self) -> Model:
        """Return a new interpreter."""
        return Model(self.file, self.card, module=self.module)

    def file_with(self, weights: Floats) -> bytes:
        """Return the model file with other weights."""
        file = bytearray(self.file)
        write_weights(file, self.card.table, weights)
        return bytes(file)


@dataclass(frozen=True, slots=True)
class Round:
    """A round that made a version.

    Attributes:
        number: The number of the round.
        training, participants: The common training settings, and those of each participant by its id.
        server_optimizer: The name of the server optimizer.
        step_factor: The cooldown's factor for the server's step.
    """

    number: int
    training: Training
    participants: Mapping[str, Training]
    server_optimizer: str = OptimizerName.FEDAVG
    step_factor: float = 1.0


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Experiment:
    """The inputs of a run. It is pickled as None, so that sharing a run never shares the devices' data.

    Attributes:
        initial: The model that the run started from.
        config: The configuration of rounds.
        optimizer: The ``[optimizer]`` table.
        server_state: The server optimizer's state before the first round.
        strategy: A copy of the caller's server optimizer object from before the first round, if there is one.
        devices, labels: Each device's data and labels, by its id.
        validation, seed, trainer: As in `simulate`.
        earlier_rows: The number of history rows from before the initial model.
        recorded: The training settings that a real fleet used, by round number. They take precedence over ``config``.
    """

    initial: InitialModel
    config: RoundConfig
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    server_state: ServerState = field(default_factory=ServerState)
    strategy: Strategy | None = None
    devices: Mapping[str, DataSource]
    validation: DataSource | None
    seed: int
    labels: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    trainer: Callable[[str, TrainingData], Trainer] | None = None
    earlier_rows: int = 0
    recorded: Mapping[int, TrainPurpose] = field(default_factory=dict)

    def __reduce__(self) -> tuple[Any, ...]:
        return NoneType, ()

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def rows(self, history: Sequence[Row]) -> list[Row]:
        """Return the rows of the rounds that made a version after the initial model."""
        return [row for row in history[self.earlier_rows :] if row["version"]]

    def round_of(self, row: Row, history: Sequence[Row]) -> Round:
        """Return the participants and their training settings for one of the `rows` of a history."""
        if recorded := self.recorded.get(row["round"]):
            common = recorded.training
            overrides = recorded.training_for
        else:
            losses = {earlier["version"]: earlier.get("training_loss") for earlier in history if earlier["version"]}
            base = row["version"] - 1
            overrides = self.config.training_for
            common = choose_training(self.config, self.initial.card, rounds=base - 1, loss=losses.get(base))

        def training_of(device: str) -> Training:
            labels = self.labels.get(device, {}).items()
            return next((override.apply(common) for override in overrides if override.labels.items() <= labels), common)

        participants = {device: training_of(device) for device in row["participants"]}
        return Round(row["round"], common, participants, row["server_optimizer"], row["step_factor"])
