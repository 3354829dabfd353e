"""The device's TLS key, and the request to certify it (PKCS#10, RFC 2986), in DER.

The key is Ed25519 (RFC 8410), which the device's only cryptographic library supports. It is not the key that signs
messages.
"""

from __future__ import annotations

import base64
from typing import Final

from nacl.signing import SigningKey

_SEQUENCE_TAG: Final = 0x30
_SET_TAG: Final = 0x31
_INTEGER_TAG: Final = 0x02
_BIT_STRING_TAG: Final = 0x03
_UTF8_STRING_TAG: Final = 0x0C
_ATTRIBUTES_TAG: Final = 0xA0

_ED25519_ALGORITHM_DER: Final = bytes.fromhex("300506032b6570")
"""AlgorithmIdentifier, RFC 8410 section 3."""
_COMMON_NAME_OID: Final = bytes.fromhex("0603550403")
_PRIVATE_KEY_DER_PREFIX: Final = bytes.fromhex("302e020100300506032b657004220420")
"""PrivateKeyInfo, RFC 8410 section 7, up to the 32 bytes of the seed."""


def private_pem(seed: bytes) -> bytes:
    """Return the private key of a seed as PKCS#8 in PEM."""
    text = base64.b64encode(_PRIVATE_KEY_DER_PREFIX + seed)
    return b"-----BEGIN PRIVATE KEY-----\n" + text + b"\n-----END PRIVATE KEY-----\n"


def seed_of(pem: bytes) -> bytes:
    """Return the seed of a key that `private_pem` encoded.

    Raises:
        ValueError: the file holds another kind of key.
    """
    der = base64.b64decode(b"".join(pem.splitlines()[1:-1]), validate=True)
    if len(der) != len(_PRIVATE_KEY_DER_PREFIX) + 32 or not der.startswith(_PRIVATE_KEY_DER_PREFIX):
        raise ValueError("the key is not an Ed25519 key")
    return der[len(_PRIVATE_KEY_DER_PREFIX) :]


def request(seed: bytes, name: str) -> bytes:
    """Return a certificate request for the key of a seed, signed by that key.

    Args:
        seed: 32 bytes.
        name: the common name to ask for; the authority may choose another.
    """
    key = SigningKey(seed)
    public = _der_element(
        _SEQUENCE_TAG, _ED25519_ALGORITHM_DER, _der_element(_BIT_STRING_TAG, b"\0", bytes(key.verify_key))
    )
    subject = _der_element(
        _SEQUENCE_TAG,
        _der_element(
            _SET_TAG, _der_element(_SEQUENCE_TAG, _COMMON_NAME_OID, _der_element(_UTF8_STRING_TAG, name.encode()))
        ),
    )
    info = _der_element(
        _SEQUENCE_TAG, _der_element(_INTEGER_TAG, b"\0"), subject, public, _der_element(_ATTRIBUTES_TAG)
    )
    return _der_element(
        _SEQUENCE_TAG, info, _ED25519_ALGORITHM_DER, _der_element(_BIT_STRING_TAG, b"\0", key.sign(info).signature)
    )


def _der_element(tag: int, *parts: bytes) -> bytes:
    """Return one DER element of at most 64 KiB."""
    content = b"".join(parts)
    size = len(content)
    if size < 0x80:
        length = bytes([size])
    elif size < 0x100:
        length = bytes([0x81, size])
    else:
        length = bytes([0x82]) + size.to_bytes(2)
    return bytes([tag]) + length + content
