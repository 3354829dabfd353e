"""Create a round's server optimizer from the stored state, and apply it. Fleets and simulations share this code."""

from __future__ import annotations

from fleetfed.cloud_coordinator.coordinator.config import OptimizerConfig, OptimizerName
from fleetfed.cloud_coordinator.coordinator.training.custom_optimizer import CustomOptimizer, StoredOptimizer, Strategy
from fleetfed.cloud_coordinator.coordinator.training.optimizers import ServerOptimizer, Vector
from fleetfed.cloud_coordinator.coordinator.training.server_state import ServerState
from fleetfed.shared.model.card import ModelCard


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
