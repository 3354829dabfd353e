"""The record in an imported file that says which file it was made from."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from ai_edge_litert import schema_py_generated as schema

from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire import codec

METADATA_NAME: Final = "fleetfed_import"
_MOST_BYTES: Final = 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """How a model was imported. It is part of the file's graph, so the card's hash covers it.

    Attributes:
        sha256: the hash of the original file.
        outputs: the numbers of the original's tensors up to which it was imported.
        returned: the numbers of those that inference returns.
        has_new_head: whether the last layer was replaced or got more classes.
    """

    sha256: Annotated[bytes, Length(32, 32)]
    outputs: Annotated[tuple[Annotated[int, Range(0, 1 << 24)], ...], Length(1, 16)]
    returned: Annotated[tuple[Annotated[int, Range(0, 1 << 24)], ...], Length(1, 16)]
    has_new_head: bool = False

    def encode(self) -> bytes:
        """Return the content of the metadata entry."""
        return codec.encode(self)

    @classmethod
    def of(cls, file: bytes) -> Origin | None:
        """Return the origin of a trainable .tflite, or None if it was not imported."""
        root = schema.Model.GetRootAsModel(file, 0)
        for entry in map(root.Metadata, range(root.MetadataLength())):
            if entry.Name() == METADATA_NAME.encode():
                return codec.decode(cls, root.Buffers(entry.Buffer()).DataAsNumpy().tobytes(), limit=_MOST_BYTES)
        return None
