"""One table says how a model trains by default, from how it starts and what it learns. Pure.

Builders, devices and the coordinator only look a row up. docs/how-to/rounds.md#default-training shows the table.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.compiled import OptimizerSettings
from fleetfed.shared.model.start import Start
from fleetfed.shared.model.table import FLOAT32
from fleetfed.shared.wire.messages import Optimizer, Training

MIN_PACED_STEPS: Final = 48
"""One pass over 20 examples would be two steps."""
LABELED_PICTURE_WEIGHT: Final = 16
"""What one picture with a label adds to an update's weight. A device without any must still send a weight of 1."""


class Kind(StrEnum):
    """What a model learns, as far as that changes its recipe."""

    SINGLE_LABEL = "classifier with one label"
    SEVERAL_LABELS = "classifier with several labels, or one per cell"
    UNBLENDED = "classifier that takes no blends"
    ADDED_CLASSES = "classifier with added classes"
    REGRESSION = "regression, autoencoder or custom objective"
    YOLOV8 = "YOLOv8"
    YOLOV5 = "YOLOv5"
    FOMO = "FOMO whose classes all learn"
    PROTECTED_FOMO = "FOMO with protected classes"
    SSD = "SSD"

    @classmethod
    def of(cls, card: ModelCard) -> Kind:
        """Return a model's kind. Only its `Origin` tells a YOLOv8 from an SSD, which has three outputs."""
        if objects := card.objects:
            if objects.grid:
                return cls.FOMO if len(objects.trained) == objects.classes else cls.PROTECTED_FOMO
            if objects.has_objectness:
                return cls.YOLOV5
            return cls.YOLOV8 if card.origin and len(card.origin.outputs) == 1 else cls.SSD
        output = card.output
        if not card.classes:
            return cls.REGRESSION
        if not card.can_rehearse or card.inputs[0].dtype != FLOAT32 or output.custom_loss or output.padding:
            return cls.UNBLENDED
        if card.added_classes:
            return cls.ADDED_CLASSES
        return cls.SINGLE_LABEL if card.is_single_label and "entropy" in output.loss else cls.SEVERAL_LABELS


class Rehearsed(StrEnum):
    """What a device trains on in addition to its own examples."""

    NOTHING = "none"
    BLENDS = "blends"
    EXAMPLES = "real examples"


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """How a model trains unless the user states otherwise.

    Attributes:
        optimizer: the devices' optimizer; None for the default of the settings, which is SGD.
        one_layer: replaces it if only the output layer learns; None to keep it.
        rehearsal: what devices rehearse.
        is_paced: whether a device takes at least `MIN_PACED_STEPS`. A classifier then measures its learning rate, and
            an object detector's weight counts only its pictures with a label.
        has_momentum: whether the server's optimizer may use momentum. It makes a model forget faster.
        releases_ties: whether the gate releases a version that only equals the release, on scores that lack classes.
    """

    optimizer: OptimizerSettings | None
    one_layer: OptimizerSettings | None = None
    rehearsal: Rehearsed = Rehearsed.NOTHING
    is_paced: bool = False
    has_momentum: bool = False
    releases_ties: bool = True

    @property
    def measures_rate(self) -> bool:
        """Whether each device measures its learning rate, instead of taking the optimizer's."""
        return self.is_paced and self.rehearsal is Rehearsed.BLENDS

    @property
    def weighs_labels(self) -> bool:
        """Whether an update's weight counts only the pictures with a label."""
        return self.is_paced and not self.measures_rate

    def describe(self) -> dict[str, str]:
        """Return the columns of this row, for display."""
        optimizer = "Adam at a measured rate" if self.measures_rate else _describe(self.optimizer)
        if self.one_layer and not self.measures_rate:
            optimizer += f"; for one layer, {_describe(self.one_layer)}"
        return {
            "optimizer": optimizer,
            "steps": f"at least {MIN_PACED_STEPS}" if self.is_paced else "one epoch",
            "rehearsal": self.rehearsal,
            "server_optimizer": "momentum" if self.has_momentum else "FedAvg",
            "a_tie_is_released": "yes" if self.releases_ties else "no",
        }


def _describe(optimizer: OptimizerSettings | None) -> str:
    training = OptimizerSettings().for_round(1, optimizer)
    name = "SGD" if training.optimizer is Optimizer.SGD else training.optimizer.capitalize()
    epsilon = f" with epsilon {training.epsilon:g}" if training.epsilon != Training().epsilon else ""
    return f"{name} at {training.learning_rate:g}{epsilon}"


def _adam(rate: float, epsilon: float | None = None) -> OptimizerSettings:
    return OptimizerSettings(optimizer=Optimizer.ADAM, learning_rate=rate, epsilon=epsilon)


_CAUTIOUS: Final = Recipe(optimizer=_adam(1e-4), one_layer=_adam(1e-3))
_BLENDED: Final = replace(_CAUTIOUS, rehearsal=Rehearsed.BLENDS, releases_ties=False)

UNTRAINED: Final = Recipe(optimizer=None, has_momentum=True)
"""The row of a model without a trained head, whatever it learns."""
UNTRAINED_IMPORTS: Final = {
    Start.RANDOM: replace(UNTRAINED, optimizer=_adam(1e-3)),
    Start.NEW_HEAD: replace(_CAUTIOUS, has_momentum=True),
}
"""A converter has removed the normalization that SGD needs at its usual rate."""
# A large epsilon keeps a device that never sees a class from lowering its score as fast as other devices raise it.
TRAINED: Final = {
    Kind.SINGLE_LABEL: replace(_BLENDED, is_paced=True),
    Kind.SEVERAL_LABELS: _BLENDED,
    Kind.UNBLENDED: replace(_BLENDED, rehearsal=Rehearsed.NOTHING),
    Kind.ADDED_CLASSES: replace(_BLENDED, one_layer=_adam(0.03, 0.05)),
    Kind.REGRESSION: _CAUTIOUS,
    Kind.YOLOV8: Recipe(optimizer=_adam(0.01, 0.05), one_layer=_adam(0.03, 0.05), is_paced=True),
    Kind.YOLOV5: Recipe(optimizer=_adam(0.03, 0.02), is_paced=True),
    Kind.FOMO: Recipe(optimizer=_adam(0.01, 0.05), one_layer=_adam(0.03, 0.05), is_paced=True),
    Kind.PROTECTED_FOMO: Recipe(optimizer=_adam(0.01, 0.05), one_layer=_adam(0.03, 0.05)),
    Kind.SSD: Recipe(optimizer=_adam(0.01, 0.007), one_layer=_adam(0.03, 0.007)),
}


def with_examples(row: Recipe) -> Recipe:
    """Return the row of a model that rehearses real examples. They keep what momentum or a tie could lose."""
    return replace(row, rehearsal=Rehearsed.EXAMPLES, is_paced=False, has_momentum=True, releases_ties=True)


def start_of(card: ModelCard) -> Start:
    """Return how a model arrived."""
    if card.counts_as_trained:
        return Start.TRAINED
    return Start.NEW_HEAD if card.has_fixed_inputs else Start.RANDOM


def choose_recipe(draft: ModelCard, *, kind: Kind | None = None, has_examples: bool = False) -> Recipe:
    """Return the recipe of a model that is being built.

    Args:
        draft: its card so far. The card's optimizer is the one that the user has compiled, or None.
        kind: what it learns, if the draft cannot show that.
        has_examples: whether it will carry examples to rehearse.
    """
    start = start_of(draft)
    if start is Start.TRAINED:
        row = TRAINED[kind or Kind.of(draft)]
    else:
        row = UNTRAINED_IMPORTS[start] if draft.is_imported else UNTRAINED
    if draft.added_classes and not draft.objects:
        row = replace(row, one_layer=TRAINED[Kind.ADDED_CLASSES].one_layer)
    if has_examples:
        row = with_examples(row)
    if draft.optimizer is not None:
        return replace(row, optimizer=draft.optimizer, one_layer=None, is_paced=False)
    return replace(row, optimizer=(_trains_one_layer(draft) and row.one_layer) or row.optimizer, one_layer=None)


def with_recipe(card: ModelCard, recipe: Recipe) -> ModelCard:
    """Return a new card with the optimizer of `choose_recipe`, unless it has a compiled one."""
    if card.optimizer is not None or recipe.optimizer is None:
        return card
    return replace(card, optimizer=recipe.optimizer, follows_recipe=True)


def without_recipe(card: ModelCard) -> ModelCard:
    """Undo `with_recipe`."""
    return replace(card, optimizer=None, follows_recipe=False) if card.follows_recipe else card


def recipe_of(card: ModelCard) -> Recipe:
    """Return the recipe of a built model. It keeps the optimizer and the rehearsal with which it was built."""
    row = choose_recipe(without_recipe(card), has_examples=card.rehearsal is not None)
    if row.rehearsal is Rehearsed.BLENDS and (card.blends is None or (card.always_live and card.statistics)):
        row = replace(row, rehearsal=Rehearsed.NOTHING, is_paced=False)
    return replace(row, optimizer=card.optimizer, is_paced=row.is_paced and card.follows_recipe)


def _trains_one_layer(card: ModelCard) -> bool:
    if card.objects:
        return not card.objects.trains_hidden_layers
    return len({slot.name.replace(".", "/").rpartition("/")[0] for slot in card.tensors}) == 1
