"""Key derivation with HKDF-SHA256 (RFC 5869). Each purpose has its own label, so no key is reused."""

from __future__ import annotations

import hmac
from enum import StrEnum
from typing import Final

KEY_BYTES: Final = 32
PROTOCOL_NAME: Final = b"ff-sa/1"
_HASH_BYTES: Final = 32


class Label(StrEnum):
    """The purpose of a derived key. A label is never reused for another purpose."""

    SEED = "S/seed"
    """A mask's seed, derived from fresh randomness and the device's hedge secret. A device on a cloned SD card with a
    stuck random generator still gets a different seed for every header."""
    BODY_KEY = "S/body-key"
    """The key of an update's body."""
    MASK = "S/mask"
    """The key of the generator that a mask is read from."""
    NOISE = "DP/noise"
    """The keys of the generators that noise is read from."""


def length_prefixed(*parts: bytes) -> bytes:
    """Join the parts, each after its length (u32, little-endian), so that no other parts give the same bytes."""
    return b"".join(len(part).to_bytes(4, "little") + part for part in parts)


def hkdf(secret: bytes, *, salt: bytes, info: bytes, size: int) -> bytes:
    """HKDF-SHA256 (RFC 5869): ``size`` bytes, at most 255 blocks of 32."""
    assert 0 < size <= 255 * _HASH_BYTES
    extracted = hmac.digest(salt or bytes(_HASH_BYTES), secret, "sha256")
    output = b""
    block = b""
    for counter in range(1, -(-size // _HASH_BYTES) + 1):
        block = hmac.digest(extracted, block + info + bytes([counter]), "sha256")
        output += block
    return output[:size]


def derive(secret: bytes, label: Label, context: bytes) -> bytes:
    """Derive a key of 32 bytes.

    HKDF-SHA256 with the protocol's name as salt and ``length_prefixed(protocol, label, context)`` as info.
    """
    return hkdf(
        secret, salt=PROTOCOL_NAME, info=length_prefixed(PROTOCOL_NAME, label.value.encode(), context), size=KEY_BYTES
    )
