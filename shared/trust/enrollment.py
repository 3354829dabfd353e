"""Seal and open enrollment requests and responses.

A sealed message names the key that signed it, and the signature covers all of it with its own context::

    magic (4) ‖ public key (32) ‖ signature (64) ‖ body (msgpack)

So a request proves that the device has the key to be certified, before its body is parsed.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.keys import SigningKey, is_valid_signature
from fleetfed.shared.trust.verifier import Authority
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.enrollment import (
    MAX_ANSWER_BYTES,
    MAX_REQUEST_BYTES,
    EnrollAnswer,
    EnrollRequest,
)
from fleetfed.shared.wire.envelope import SIGNATURE_BYTES, Digest, digest
from fleetfed.shared.wire.hub import MAX_COMMAND_BYTES, HubCommand

T = TypeVar("T")

_KEY_BYTES: Final = 32
_SIGNED_MESSAGE_HEADER_BYTES: Final = 4 + _KEY_BYTES + SIGNATURE_BYTES


@dataclass(frozen=True, slots=True)
class OpenedMessage(Generic[T]):
    """A verified message: its body, its signer's key and the digest of all its bytes."""

    body: T
    key: bytes
    digest: Digest


@dataclass(frozen=True, slots=True)
class Seal(Generic[T]):
    """One kind of sealed message.

    Attributes:
        magic: the first 4 bytes of each message.
        cls: the type of the body.
        limit: largest message in bytes.
    """

    magic: bytes
    cls: type[T]
    limit: int

    def close(self, body: T, key: SigningKey) -> bytes:
        """Sign a body."""
        encoded = codec.encode(body)
        return self.magic + key.public + key.sign(self._signed_bytes(key.public, encoded)) + encoded

    def open(self, data: bytes, *, key: bytes | None = None) -> OpenedMessage[T]:
        """Verify a message, then parse it.

        Args:
            data: the message.
            key: the public key that must have signed it. None accepts the key in the message, which the caller must
                check.

        Raises:
            RemoteProtocolError: `TOO_LARGE`, `TRUNCATED`, `UNKNOWN_VERSION`, `BAD_CERTIFICATE` (signed by
                another key), `BAD_SIGNATURE`, or as `codec.decode`.
        """
        if len(data) > self.limit:
            raise RemoteProtocolError(
                RejectReason.TOO_LARGE, f"the message is {len(data)} bytes, but the limit is {self.limit}"
            )
        if len(data) < _SIGNED_MESSAGE_HEADER_BYTES:
            raise RemoteProtocolError(RejectReason.TRUNCATED, f"the message is too short ({len(data)} bytes)")
        if data[:4] != self.magic:
            raise RemoteProtocolError(
                RejectReason.UNKNOWN_VERSION, f"the message starts with {data[:4]!r} instead of {self.magic!r}"
            )
        signer_key = data[4 : 4 + _KEY_BYTES]
        if key is not None and signer_key != key:
            raise RemoteProtocolError(RejectReason.BAD_CERTIFICATE, "the message was signed by an unexpected key")
        signature = data[4 + _KEY_BYTES : _SIGNED_MESSAGE_HEADER_BYTES]
        encoded = data[_SIGNED_MESSAGE_HEADER_BYTES:]
        if not is_valid_signature(signer_key, self._signed_bytes(signer_key, encoded), signature):
            raise RemoteProtocolError(
                RejectReason.BAD_SIGNATURE, "the message was not signed by the key specified in it"
            )
        return OpenedMessage(codec.decode(self.cls, encoded, limit=self.limit), signer_key, digest(data))

    def _signed_bytes(self, key: bytes, encoded: bytes) -> bytes:
        return b"fleetfed/1 enrollment\0" + self.magic + key + encoded


REQUEST_SEAL: Final[Seal[EnrollRequest]] = Seal(b"FFQ1", EnrollRequest, MAX_REQUEST_BYTES)
ANSWER_SEAL: Final[Seal[EnrollAnswer]] = Seal(b"FFA1", EnrollAnswer, MAX_ANSWER_BYTES)
COMMAND_SEAL: Final[Seal[HubCommand]] = Seal(b"FFH1", HubCommand, MAX_COMMAND_BYTES)


def enrollment_authority(public_key: bytes) -> Authority:
    """Return the authority of an enrollment service, which may certify devices only."""
    return Authority(public_key, frozenset({Role.DEVICE}))


def hardware_hash(owner: str, hardware: str) -> bytes:
    """Return the registry's pseudonym for a piece of hardware. It detects duplicates without identifying the device."""
    return hashlib.blake2b(f"{owner}\0{hardware}".encode(), digest_size=16, person=b"ff-hardware").digest()
