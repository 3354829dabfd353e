"""The signed extension of an update's header: the model it was computed from and its quantization scale.

The extension is in the header for two reasons. A gateway checks it against the plan before reserving memory for the
body. And the coordinator verifies headers whose bodies it never sees.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Final, NamedTuple

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.envelope import Digest, MessageKind, SignedHeader
from fleetfed.shared.wire.limits import MAX_ROUND_USAGE_BYTES_OR_MS
from fleetfed.shared.wire.messages import Plan

_EXTENSION_STRUCT: Final = struct.Struct("<BBBII32s32s")
EXTENSION_BYTES: Final = _EXTENSION_STRUCT.size
_USAGE_STRUCT: Final = struct.Struct("<IIII")

PLAIN_MODE_CODE: Final = 0
SECURE_MODE_CODE: Final = 1

SEALED_KEY_BYTES: Final = 113
"""One sealed key: the tag, the key, the binding, and 48 bytes that libsodium adds."""
_MAX_SEALED_KEYS: Final = 2


class Usage(NamedTuple):
    """The resources that a device reports having used since its last accepted update.

    Attributes:
        sent, received: bytes on its connection, excluding the previous update and this one.
        processor: milliseconds of processor time.
        training: milliseconds for which it trained.
    """

    sent: int = 0
    received: int = 0
    processor: Milliseconds = 0
    training: Milliseconds = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateExtension:
    """Extension of the header of an update.

    Attributes:
        mode: code of the plan's mode: `PLAIN_MODE_CODE` or `SECURE_MODE_CODE`.
        bits, lane_bits: as in the plan.
        dimension: the number of values in the vector. It can be less than the plan's ``dimension``.
        meta_words: the number of uint64 words after the packed values, as `aggregate.meta` lays them out.
        plan: header hash of the plan.
        model_sha256: the model file that training began with.
        boxes: sealed keys, each `SEALED_KEY_BYTES` long. Plain mode has none. Secure mode has the body's key for the
            gateway and the seed for the coordinator.
        usage: input for the cost report; None if the device withholds it.
    """

    mode: int = PLAIN_MODE_CODE
    bits: int
    lane_bits: int
    dimension: int
    meta_words: int
    plan: Digest
    model_sha256: bytes
    boxes: tuple[bytes, ...] = ()
    usage: Usage | None = None

    def encode(self) -> bytes:
        """Return the encoded extension: the fixed part, the boxes, and the usage."""
        usage = (
            b""
            if self.usage is None
            else _USAGE_STRUCT.pack(*(min(counter, MAX_ROUND_USAGE_BYTES_OR_MS) for counter in self.usage))
        )
        return self.fixed() + b"".join(self.boxes) + usage

    def fixed(self) -> bytes:
        """Return the part that the boxes are bound to."""
        return _EXTENSION_STRUCT.pack(
            self.mode,
            self.bits,
            self.lane_bits,
            self.dimension,
            self.meta_words,
            self.plan,
            self.model_sha256,
        )

    @classmethod
    def decode(cls, header: SignedHeader) -> UpdateExtension:
        """Read the extension of an update's header.

        Raises:
            RemoteProtocolError: `MALFORMED`: not an update, or of another length.
        """
        if header.fields.kind is not MessageKind.UPDATE or len(header.extension) < EXTENSION_BYTES:
            raise RemoteProtocolError(RejectReason.MALFORMED, "the header's update extension is missing or incomplete")
        mode, bits, lane_bits, dimension, meta_words, plan, model = _EXTENSION_STRUCT.unpack_from(header.extension)
        count, usage_bytes = divmod(len(header.extension) - EXTENSION_BYTES, SEALED_KEY_BYTES)
        if usage_bytes not in (0, _USAGE_STRUCT.size) or count > _MAX_SEALED_KEYS:
            detail = f"the update extension has an invalid length ({len(header.extension)} bytes)"
            raise RemoteProtocolError(RejectReason.MALFORMED, detail)
        starts = range(EXTENSION_BYTES, len(header.extension) - usage_bytes, SEALED_KEY_BYTES)
        return cls(
            mode=mode,
            bits=bits,
            lane_bits=lane_bits,
            dimension=dimension,
            meta_words=meta_words,
            plan=Digest(plan),
            model_sha256=model,
            boxes=tuple(header.extension[start : start + SEALED_KEY_BYTES] for start in starts),
            usage=Usage(*_USAGE_STRUCT.unpack(header.extension[-usage_bytes:])) if usage_bytes else None,
        )


def model_hash(plan: Plan) -> bytes:
    """Return `UpdateExtension.model_sha256` for a plan. The field has a fixed size, so 32 zeros mean no model."""
    return plan.model.model_sha256 if plan.model else bytes(32)
