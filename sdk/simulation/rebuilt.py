"""Recognize a checkpoint's first model, although this version of FleetFed builds another file from its source."""

from __future__ import annotations

from dataclasses import replace

from fleetfed.models.tflite_source import import_hash
from fleetfed.sdk.run import Run
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary.write_back import differs_from_import


def is_rebuilt(start: Run, file: bytes, card: ModelCard) -> bool:
    """Return whether ``start`` is a new build of the model from which a stored file and its card were trained.

    An import names its source by a hash. Of any other model, only the architecture can be compared. So its file may
    differ only if its builder does, or other initial weights would go unnoticed.
    """
    if start.history or _interface(start.card) != _interface(card):
        return False
    # An older version built the same model without blends.
    has_other_builder = start.card.builder != card.builder or (start.card.blends is not None and card.blends is None)
    if not (card.is_imported and start.card.is_imported):
        return has_other_builder and _shapes(start.card) == _shapes(card)
    if import_hash(start.model) != import_hash(file) or differs_from_import(start.model, start.card):
        return False
    # With the same importer, only the user's options can change the rest of the card.
    return has_other_builder or _without_layout(start.card) == _without_layout(card)


def _without_layout(card: ModelCard) -> tuple[object, ...]:
    """Return what a card says, apart from the size of its file and the positions in it."""
    rest = replace(card, file_bytes=0, tensors=(), layout=b"", graph=b"", origin=None, rehearsal=None)
    return rest, _shapes(card), card.origin and card.origin.first_weights, card.rehearsal


def _interface(card: ModelCard) -> tuple[object, ...]:
    inputs = [model_input.shape for model_input in card.inputs]
    outputs = [(output.shape, output.task) for output in card.outputs]
    return card.batch, card.local_base, inputs, outputs


def _shapes(card: ModelCard) -> list[tuple[int, ...]]:
    return [slot.shape for slot in card.tensors]
