"""Choose a round's server optimizer, create it and apply it. Fleets and simulations share this code."""

from __future__ import annotations

from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.config import OptimizerConfig, OptimizerName
from fleetfed.cloud_coordinator.coordinator.training.custom_optimizer import CustomOptimizer, StoredOptimizer, Strategy
from fleetfed.cloud_coordinator.coordinator.training.optimizers import ServerOptimizer, Vector
from fleetfed.cloud_coordinator.coordinator.training.server_state import ServerState
from fleetfed.shared.model.card import ModelCard


@dataclass(frozen=True, slots=True)
class OptimizerChoice:
    """A round's server optimizer.

    Attributes:
        name: An `OptimizerName`, or a custom optimizer's ``module:factory``.
        reason: Why the default is plain FedAvg for this round, or else empty.
    """

    name: str
    reason: str = ""


def choose_optimizer(
    config: OptimizerConfig, card: ModelCard, *, is_private: bool, is_robust: bool, uses_scaffold: bool = False
) -> OptimizerChoice:
    """Return the optimizer that the user has named, or else Nesterov's momentum wherever it is known to help.

    Args:
        config: The ``[optimizer]`` table.
        card: The card of the model that the round trains.
        is_private: Whether the round has differential privacy.
        is_robust: Whether a robust or custom rule replaces the weighted mean.
        uses_scaffold: Whether devices correct their gradients with SCAFFOLD.
    """
    if config.factory:
        return OptimizerChoice(config.factory)
    if config.name is not None:
        return OptimizerChoice(config.name.value)
    if card.can_forget:
        reason = "the model arrived trained and does not rehearse, so momentum would make it forget faster"
    elif is_private:
        reason = "momentum gains nothing with differential privacy"
    elif is_robust:
        reason = "momentum is untested with robust aggregation"
    elif uses_scaffold:
        reason = "momentum is untested with SCAFFOLD"
    else:
        return OptimizerChoice(OptimizerName.NESTEROV.value)
    return OptimizerChoice(OptimizerName.FEDAVG.value, reason)


def make_optimizer(
    name: str, config: OptimizerConfig, state: ServerState, dimension: int, *, strategy: Strategy | None = None
) -> ServerOptimizer | CustomOptimizer:
    """Return a server optimizer that continues from a stored state.

    Args:
        name: The name that `choose_optimizer` has returned.
        config: The ``[optimizer]`` table.
        state: The server's state. That of another optimizer is ignored.
        dimension: The number of weights.
        strategy: An object that replaces the named optimizer, and keeps its own state.

    Raises:
        ConfigError: A custom optimizer cannot be created.
        StorageError: The state is corrupt.
    """
    if strategy is not None:
        return CustomOptimizer(strategy)
    optimizer: ServerOptimizer | CustomOptimizer
    if config.factory:
        optimizer = StoredOptimizer.load(config.factory)
    else:
        optimizer = ServerOptimizer(OptimizerName(name), config, dimension)
    if state.name == name:
        optimizer.restore(state.optimizer)
    return optimizer


def optimizer_step(update: Vector, optimizer: ServerOptimizer | CustomOptimizer, card: ModelCard) -> Vector:
    """Return the optimizer's step for a mean update. Moving statistics take no part, and keep the fleet's mean.

    Both vectors are float64 of shape (parameters,).

    Raises:
        ValueError: The update is not finite.
        ConfigError: A custom optimizer has failed.
    """
    spans = card.table.splits()
    trained = update.copy()
    for i in card.statistics:
        trained[spans[i]] = 0
    step = optimizer.step(trained)
    for i in card.statistics:
        step[spans[i]] = update[spans[i]]
    return step
