"""A release for microcontrollers: a signed header of fixed layout, and an uncompressed file in small chunks.

The file is the body of the message, so the header carries its size and its hash. The two travel on separate topics.
``examples/microcontroller/follower.c`` reads both, and firmware keeps this layout for years.
"""

from __future__ import annotations

import struct
from typing import Final

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire.limits import MICRO_CHUNK_BYTES

_EXTENSION_STRUCT: Final = struct.Struct("<QQ")


def encode_extension(*, version: int, decided: Milliseconds) -> bytes:
    """Return the header's extension: the model version, and the time of the release decision in unix milliseconds."""
    return _EXTENSION_STRUCT.pack(version, decided)


def split_file(file: bytes) -> list[bytes]:
    """Return the payloads of a file's chunks, in order."""
    return [file[start : start + MICRO_CHUNK_BYTES] for start in range(0, len(file), MICRO_CHUNK_BYTES)]
