"""Decide how a Keras model starts and trains, before its file is converted."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.builder.layout import piece_values
from fleetfed.models.builder.optimizer import read_optimizer
from fleetfed.models.builder.programs import Programs
from fleetfed.shared.model.arrival import draft_file, with_arrival
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.recipe import Kind, Recipe, choose_recipe
from fleetfed.shared.model.start import Start, has_trained_bias, layers_of


class Draft(NamedTuple):
    """A model's weight table by name, a provisional card with its start and compiled optimizer, and its recipe."""

    weights: dict[str, NDArray[Any]]
    card: ModelCard
    recipe: Recipe


def draft_of(programs: Programs, stated: Start | None) -> Draft:
    """Return the draft of a traced model. ``stated`` is the user's option."""
    model = programs.interface.model
    values = [np.asarray(variable) for variable in model.weights]
    weights = {piece.name: piece_values(values, piece).reshape(piece.shape) for piece in programs.pieces}
    file, card = draft_file(
        weights,
        name="draft",
        builder="",
        inputs=programs.interface.inputs,
        outputs=programs.objective.outputs,
        batch=programs.batch,
        may_have_trained_base=_may_have_trained_base(model),
        optimizer=read_optimizer(model)[0],
    )
    # The table lacks the frozen layers.
    layers = layers_of(zip((variable.path for variable in model.weights), values, strict=True), (), is_named=True)
    card = with_arrival(file, card, stated=stated, has_base=has_trained_bias(layers))
    looks_values_up = bool(card.classes) and any(programs.takes_integers())
    return Draft(weights, card, choose_recipe(card, kind=Kind.UNBLENDED if looks_values_up else None))


def _may_have_trained_base(model: Any) -> bool:
    """Return whether a kernel is frozen, or has neither a bias nor a normalization layer that would show training."""
    if any(variable.name.endswith("kernel") for variable in model.non_trainable_weights):
        return True
    if any(variable.name == "beta" for variable in model.weights):
        return False
    layers_with_kernel = set()
    layers_with_bias = set()
    for variable in model.weights:
        layer = variable.path.rpartition("/")[0]
        if variable.name.endswith("kernel"):
            layers_with_kernel.add(layer)
        elif variable.name.endswith("bias"):
            layers_with_bias.add(layer)
    return not layers_with_kernel <= layers_with_bias
