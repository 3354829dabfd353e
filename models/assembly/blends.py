"""Let devices rehearse blends with a classifier that arrives trained; see `fleetfed.device.training.blends`."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Final

from fleetfed.models.assembly.built import BuiltModel
from fleetfed.models.assembly.size import DEFAULT_MAX_FILE_BYTES
from fleetfed.shared.model.attachments import Blends, Span
from fleetfed.shared.model.card import file_fields
from fleetfed.shared.model.ordinary.teacher import pack_weights
from fleetfed.shared.system.output import format_size

TEACHER_METADATA_KEY: Final = "first_weights"
_HEADER_LENGTH_BYTES: Final = 8


def with_blends(built: BuiltModel) -> BuiltModel:
    """Return a newly built model that rehearses blends. Its training step must take the original's logits.

    A model that does not carry its original gets a copy of its weights. If default devices would reject the larger
    file, the model gets only a note.
    """
    if built.card.origin is not None:
        return replace(built, card=replace(built.card, blends=Blends()))
    packed = pack_weights(built.data, built.card)
    grown, span = built.attach(packed) if built.card.signatures else _attach_to_header(built, packed)
    if len(grown.data) > DEFAULT_MAX_FILE_BYTES:
        return built.with_notes(
            "The model can forget classes that the devices do not see. To prevent that, its file would need "
            f"{format_size(len(grown.data))}, but devices take {format_size(DEFAULT_MAX_FILE_BYTES)} by default. "
            "Freeze more layers."
        )
    return replace(grown, card=replace(grown.card, blends=Blends(teacher=span)))


def read_header(file: bytes) -> tuple[dict[str, dict[str, object]], int]:
    """Return the header of a ``.safetensors`` file, and the offset of the values that follow it."""
    start = _HEADER_LENGTH_BYTES + int.from_bytes(file[:_HEADER_LENGTH_BYTES], "little")
    return json.loads(file[_HEADER_LENGTH_BYTES:start]), start


def _attach_to_header(built: BuiltModel, text: bytes) -> tuple[BuiltModel, Span]:
    header, start = read_header(built.data)
    header.setdefault("__metadata__", {})[TEACHER_METADATA_KEY] = text.decode()
    encoded = json.dumps(header, separators=(",", ":")).encode()
    # Spaces keep the values aligned.
    encoded += b" " * (-len(encoded) % _HEADER_LENGTH_BYTES)
    head = len(encoded).to_bytes(_HEADER_LENGTH_BYTES, "little") + encoded
    data = head + built.data[start:]
    slots = tuple(replace(slot, offset=slot.offset + len(head) - start) for slot in built.card.tensors)
    card = replace(built.card, **file_fields(data, slots))
    return replace(built, data=data, card=card), Span(offset=head.index(text), size=len(text))
