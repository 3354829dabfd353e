"""Choose a round's server optimizer. Fleets and simulations share this code."""

from __future__ import annotations

from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.config import OptimizerConfig, OptimizerName
from fleetfed.cloud_coordinator.coordinator.settings.aggregation import AggregationConfig, default_budget
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.recipe import recipe_of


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
    config: OptimizerConfig,
    card: ModelCard,
    *,
    is_private: bool,
    is_robust: bool,
    uses_scaffold: bool = False,
    aggregation: AggregationConfig | None = None,
) -> OptimizerChoice:
    """Return the optimizer that the user has named, or else Nesterov's momentum wherever it is known to help.

    Args:
        config: The ``[optimizer]`` table.
        card: The card of the model that the round trains.
        is_private: Whether the round has differential privacy.
        is_robust: Whether a robust or custom rule replaces the weighted mean.
        uses_scaffold: Whether devices correct their gradients with SCAFFOLD.
        aggregation: The round's settings, or None for the default size of an update.
    """
    if config.factory:
        return OptimizerChoice(config.factory)
    if config.name is not None:
        return OptimizerChoice(config.name.value)
    if not recipe_of(card).has_momentum:
        reason = "the model arrived trained and has no rehearsal examples, so momentum would make it forget faster"
    elif is_private:
        reason = "momentum gains nothing with differential privacy"
    elif is_robust:
        reason = "momentum is untested with robust aggregation"
    elif uses_scaffold:
        reason = "momentum is untested with SCAFFOLD"
    elif aggregation and 0 < aggregation.update_budget(card.parameters) < default_budget(card.parameters):
        reason = "update_bytes is below the default, and momentum would amplify the noise of a small sketch"
    else:
        return OptimizerChoice(OptimizerName.NESTEROV.value)
    return OptimizerChoice(OptimizerName.FEDAVG.value, reason)
