"""Masks: a ChaCha20 (RFC 8439) stream of uint64 words, added to or subtracted from a vector in place.

The stream is libsodium's `randombytes_buf_deterministic`: ChaCha20 with block counter 0 and the nonce
``LibsodiumDRG``, 2^38 bytes at most. The nonce may be constant because every key is used for one stream only. Where
the package `cryptography` is installed its faster implementation gives the same bytes.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from functools import cache
from typing import Any, Final

import numpy as np
from nacl.utils import randombytes_deterministic

from fleetfed.shared.aggregate.lanes import Words
from fleetfed.shared.secure.kdf import KEY_BYTES
from fleetfed.shared.system import extras

_NONCE: Final = b"\0\0\0\0LibsodiumDRG"
_MAX_STREAM_BYTES: Final = 1 << 38
_UINT64_VALUES_PER_BLOCK: Final = 1 << 14
"""The input, the stream and the target (128 KiB each) then stay in the L2 cache."""
_MAX_OPEN_STREAMS: Final = 64
_ZERO_BLOCK: Final = memoryview(bytes(8 * _UINT64_VALUES_PER_BLOCK))


def add_masks(words: Words, keys: Iterable[bytes], *, negate: bool = False) -> None:
    """Add (or subtract) the streams of all keys to ``words`` in place, modulo 2**64.

    Args:
        words: uint64, any length; changed.
        keys: 32 bytes each, each used for only one stream.
        negate: whether to subtract instead of adding.

    Raises:
        ValueError: a key is not 32 bytes long (keys are never truncated), or the vector is longer than the stream.
    """
    combine = np.subtract if negate else np.add
    remaining_keys = iter(keys)
    while batch := list(itertools.islice(remaining_keys, _MAX_OPEN_STREAMS)):
        for key in batch:
            if len(key) != KEY_BYTES or 8 * words.size > _MAX_STREAM_BYTES:
                raise ValueError(f"cannot derive a mask of {words.size} words from a key of {len(key)} bytes")
        if _fast_ciphers() is None:
            for key in batch:
                stream = np.frombuffer(randombytes_deterministic(8 * words.size, key), dtype="<u8")
                combine(words, stream, out=words)
        else:
            _add_batch(words, [_encryptor(key) for key in batch], combine)


def sum_masks(keys: Iterable[bytes], n_words: int) -> Words:
    """Return the sum of the keys' streams, uint64 of shape (n_words,)."""
    words = np.zeros(n_words, dtype=np.uint64)
    add_masks(words, keys)
    return words


def add_mask(words: Words, key: bytes, *, negate: bool = False) -> None:
    """Add or subtract the stream of one key, like `add_masks`."""
    add_masks(words, (key,), negate=negate)


def _add_batch(words: Words, encryptors: list[Any], combine: np.ufunc) -> None:
    # Apply all streams to one piece of the vector before the next, so that it stays in the cache.
    buffer = bytearray(8 * min(_UINT64_VALUES_PER_BLOCK, words.size))
    stream = np.frombuffer(buffer, dtype="<u8")
    for start in range(0, words.size, _UINT64_VALUES_PER_BLOCK):
        part = words[start : start + _UINT64_VALUES_PER_BLOCK]
        zeros = _ZERO_BLOCK[: 8 * part.size]
        masks = stream[: part.size]
        for encryptor in encryptors:
            size = encryptor.update_into(zeros, buffer)
            assert size == 8 * part.size
            combine(part, masks, out=part)


def _encryptor(key: bytes) -> Any:
    """Return a ChaCha20 stream from the `cryptography` package."""
    ciphers = _fast_ciphers()
    return ciphers.Cipher(ciphers.algorithms.ChaCha20(key, _NONCE), mode=None).encryptor()


@cache
def _fast_ciphers() -> Any:
    # Imported late, so that a process that never masks does not hold OpenSSL in memory.
    try:
        from cryptography.hazmat.primitives import ciphers
    except ImportError as error:
        extras.warn_if_broken("cryptography", error, fallback="libsodium, which is slower")
        return None
    return ciphers
