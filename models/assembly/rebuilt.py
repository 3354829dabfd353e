"""Put the weights of a new build into a fleet's own file, if both are builds of one model.

The weights decide whether a model counts as having arrived trained. Only a trained classifier gets blends, and their
teacher is a copy of its weights. So two builds of one model can differ in more than the weight table.
"""

from __future__ import annotations

import struct
from dataclasses import replace

from fleetfed.models.assembly.blends import TEACHER_METADATA_KEY, read_header
from fleetfed.models.assembly.built import BuiltModel
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.recipe import without_recipe
from fleetfed.shared.model.table import read_weights, write_weights


def in_fleets_file(built: BuiltModel, fleets: BuiltModel) -> bytes | None:
    """Return the fleet's file with the weights of a build, or None if that is another model."""
    if _without_history(built.card) == _without_history(fleets.card):
        return built.data
    has_teacher = not built.card.is_imported and (built.card.blends or fleets.card.blends)
    if not has_teacher or _without_file(built.card) != _without_file(fleets.card):
        return None
    file = bytearray(fleets.data)
    write_weights(file, fleets.card.table, read_weights(built.data, built.card.table))
    try:
        if not built.card.signatures:
            is_same = _without_teacher(built.data) == _without_teacher(bytes(file))
        elif built.card.blends and fleets.card.blends and built.card.follows_recipe == fleets.card.follows_recipe:
            is_same = _before_teacher(built.data, built.card) == _before_teacher(bytes(file), fleets.card)
        else:
            # Only one of the training steps has the rehearsal's loss or the offsets, so they cannot be compared.
            is_same = _hash_evaluation(built.data) == _hash_evaluation(bytes(file))
    # A file that cannot be parsed keeps its own card, and the usual checks reject it.
    except (ImportError, ValueError, IndexError, TypeError, AttributeError, RecursionError, struct.error):
        return None
    return bytes(file) if is_same else None


def _without_history(card: ModelCard) -> ModelCard:
    """Clear the fields that depend on the weights of a build, or on the version that made it."""
    return replace(without_recipe(card), arrived_trained=False, has_fixed_inputs=False, has_strict_inputs=False)


def _without_file(card: ModelCard) -> ModelCard:
    tensors = tuple(replace(slot, offset=0) for slot in card.tensors)
    return replace(_without_history(card), blends=None, file_bytes=0, tensors=tensors, layout=b"", graph=b"")


def _before_teacher(file: bytes, card: ModelCard) -> bytes:
    return file[: card.blends.teacher.offset] if card.blends and card.blends.teacher else file


def _hash_evaluation(file: bytes) -> list[bytes]:
    from fleetfed.models.assembly.signature_hash import signature_hash

    return [signature_hash(file, name) for name in ("infer", "evaluate")]


def _without_teacher(file: bytes) -> tuple[object, ...]:
    header, start = read_header(file)
    metadata = header.pop("__metadata__", {})
    metadata.pop(TEACHER_METADATA_KEY, None)
    return header, metadata, file[start:]
