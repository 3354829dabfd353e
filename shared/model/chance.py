"""Notice a trained classifier that only guesses. It then gets other input than it was trained on. Pure."""

from __future__ import annotations

from typing import Final

from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.untrained import is_untrained
from fleetfed.shared.wire.metric import Metric

LIKELY_CAUSES: Final = (
    "The likely causes are a wrong pixel range (--input-range), a wrong class order (--label-file), or an application "
    "that crops, uses BGR or computes features (data.processing)"
)
_MIN_MARGIN: Final = 0.03
"""With many classes, a few lucky answers are already several times the chance."""


def has_trained_head(file: bytes, card: ModelCard) -> bool:
    """Return whether a model is an imported classifier or one of pictures, and has learned its classes already."""
    is_classifier = card.task is Task.CLASSIFICATION and card.metric is Metric.ACCURACY and not card.output.target_shape
    takes_pictures = card.series is None and any(each.pixel_rule for each in card.inputs)
    if not (card.signatures and is_classifier and (card.is_imported or takes_pictures)):
        return False
    return not is_untrained(file, card)


def is_near_chance(accuracy: float, chance: float) -> bool:
    """Return whether an accuracy is hardly above that of guessing: below 60 % for two classes, and 20 % for ten."""
    margin = min(max(chance, _MIN_MARGIN), (1 - chance) / 5)
    return accuracy < chance + margin
