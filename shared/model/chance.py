"""Detect a trained classifier that scores at chance level, a sign of inputs unlike its training data. Pure."""

from __future__ import annotations

import math
from typing import Final

from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.table import INT32
from fleetfed.shared.model.untrained import is_untrained

_MIN_AUDIO_INPUT_SAMPLES: Final = 4000
"""Half a second of telephone audio."""
_MIN_ACCURACY_MARGIN: Final = 0.03
"""With many classes, a few lucky answers are already several times the chance level."""
MAX_SCORE_ON_MISTAKES: Final = 0.1
"""It is not 0, because the application may have run an older release, or resized its pictures differently."""
ONLY_MISTAKES_ADVICE: Final = (
    "Perhaps only its mistakes were labeled. Training on those alone makes a model worse, so label "
    "random inputs too. See docs/how-to/labels.md"
)


def has_trained_head(file: bytes, card: ModelCard) -> bool:
    """Return whether a model is an imported or image classifier that has already learned its classes."""
    takes_pictures = card.series is None and any(model_input.pixel_rule for model_input in card.inputs)
    if not (card.signatures and card.is_single_label and (card.is_imported or takes_pictures)):
        return False
    return not is_untrained(file, card)


def tags_sound(card: ModelCard) -> bool:
    """Return whether a model is a pretrained multi-label audio classifier, such as YAMNet."""
    return card.is_pretrained and _takes_sound(card) and len(card.outputs) == 1 and card.task is Task.MULTI_LABEL


def likely_causes(card: ModelCard, score: float) -> str:
    """Return why a trained model may have a low accuracy or recall, from 0 to 1, on the user's data."""
    causes = _causes_in_the_input(card)
    if advice := embedding_advice(card):
        causes += f". {advice}"
    if score > MAX_SCORE_ON_MISTAKES:
        return causes
    return f"The model is wrong on nearly all examples. {ONLY_MISTAKES_ADVICE}. {causes}"


def embedding_advice(card: ModelCard) -> str:
    """Return advice for an imported file without a softmax or a sigmoid. Its output may not be class scores at all."""
    if not card.is_imported or card.output.probabilities:
        return ""
    return "If the file returns an embedding, give it a new head with `fleetfed model build --classes N`"


def _causes_in_the_input(card: ModelCard) -> str:
    if _takes_sound(card):
        return (
            "For sound, the likely causes are a wrong sample rate or a wrong class order (--label-file). FleetFed does "
            "not resample, so convert the recordings to the model's rate, such as 16 kHz for YAMNet"
        )
    if any(model_input.pixel_rule for model_input in card.inputs):
        return (
            "The likely causes are a wrong pixel range (--input-range), a wrong class order (--label-file), or an "
            "application that crops, uses BGR or computes features (--processing)"
        )
    if any(model_input.dtype == INT32 for model_input in card.inputs):
        return (
            "For text or other indices, the likely causes are another tokenizer, vocabulary or padding than in your "
            "application, or a wrong class order (--label-file)"
        )
    return "The likely causes are another unit, scaling or column order, or a wrong class order (--label-file)"


def _takes_sound(card: ModelCard) -> bool:
    return (
        len(card.inputs) == 1
        and card.inputs[0].dtype != INT32
        and math.prod(card.inputs[0].shape) == max(card.inputs[0].shape) >= _MIN_AUDIO_INPUT_SAMPLES
    )


def is_near_chance(accuracy: float, chance: float) -> bool:
    """Return whether an accuracy is hardly above that of guessing: below 60 % for two classes, and 20 % for ten."""
    margin = min(max(chance, _MIN_ACCURACY_MARGIN), (1 - chance) / 5)
    return accuracy < chance + margin
