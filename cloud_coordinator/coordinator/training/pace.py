"""Choose the devices' training settings of a round, from the user's settings and the model's recipe. Pure."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.recipe import MIN_PACED_STEPS, recipe_of
from fleetfed.shared.wire.messages import Training

_LOSS_FOR_FULL_PACE: Final = 1.0
_SLOWEST_PACE: Final = 1 / 16
_DEFAULT_STATISTICS_ROUNDS: Final = 2


def pace_after(loss: float | None) -> float:
    """Return the factor of the devices' measured rates, after a round with this mean training loss or before any.

    Adam takes full steps even if nothing is left to learn, and a long run then only forgets. A factor from a device's
    own loss would make a device with unusual data stand out of the sum. It is rounded, because every member reads it.
    """
    if loss is None:
        return 1.0
    return 2.0 ** round(math.log2(min(max(loss / _LOSS_FOR_FULL_PACE, _SLOWEST_PACE), 1.0)))


def choose_training(config: RoundConfig, card: ModelCard, *, rounds: int, loss: float | None) -> Training:
    """Return the common training settings.

    Args:
        config: The configuration of rounds. What it states wins.
        card: The card of the model.
        rounds: The number of rounds that have trained the model.
        loss: The devices' mean training loss in the last of them, or None.
    """
    stated = config.training
    recipe = recipe_of(card)
    plain = training = stated.for_round(rounds + 1, card.optimizer)
    # A DP round reports no loss.
    if recipe.is_paced and config.privacy is None:
        paced = replace(plain, min_steps=MIN_PACED_STEPS, pace=pace_after(loss) if recipe.measures_rate else 0.0)
        training = paced.yielding_to(rate=bool(stated.learning_rate or stated.optimizer), epochs=bool(stated.epochs))
    statistics_rounds = config.statistics_rounds
    if statistics_rounds is None:
        # The fleet's statistics would replace a trained model's at any learning rate. With real examples, half of each
        # batch is the original data.
        can_forget = card.counts_as_trained and card.rehearsal is None
        statistics_rounds = 0 if can_forget else _DEFAULT_STATISTICS_ROUNDS
    is_live = card.always_live or rounds < statistics_rounds
    # A round that learns statistics has no blends.
    return replace(plain if is_live and card.statistics else training, live_statistics=is_live)
