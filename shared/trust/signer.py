"""Build signed messages for one member: header, signature, certificate, body."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.compression import compress
from fleetfed.shared.wire.envelope import (
    Digest,
    HeaderFields,
    MessageId,
    MessageKind,
    SignedHeader,
    digest,
    fleet_id,
    signed_bytes,
)

_ZSTD_LEVEL = 3
"""The level is low, because signed bodies are small or already compressed."""
_MIN_COMPRESSED_BODY_BYTES = 512
"""A smaller body is not worth compressing."""
_BULLETIN_KINDS = frozenset(
    {MessageKind.MANIFEST, MessageKind.PLAN, MessageKind.ROUND_END, MessageKind.RESULTS, MessageKind.COSIGN}
)
"""Kinds that reach devices as deltas. Compression would hide what successive messages have in common."""
_KINDS_WITHOUT_ID = _BULLETIN_KINDS | {MessageKind.RECEIPT}
"""Kinds that no other message names by its id. Their id is all zeros, which a delta omits."""
_ZERO_HASH = Digest(bytes(32))
"""Hash in a header whose body does not exist yet."""


@dataclass(frozen=True, slots=True)
class SignedMessage:
    """A signed message ready to send."""

    header: SignedHeader
    body: bytes

    @property
    def id(self) -> MessageId:
        """The message id."""
        return self.header.fields.message_id

    def encode(self) -> bytes:
        """Header and body: the bytes to send, and to send again."""
        return self.header.encode() + self.body


class Signer:
    """Signs in the name of one certificate's bearer.

    Args:
        key: the signing key.
        certificate: the parsed certificate of that key.
        encoded_certificate: the certificate's bytes, which every header includes.
        sequence: returns a number larger than any it returned before, over restarts too.
        randomness: returns the given number of unpredictable bytes.
        task: the task in which the signed messages are valid.
    """

    def __init__(
        self,
        key: SigningKey,
        certificate: Certificate,
        encoded_certificate: bytes,
        *,
        sequence: Callable[[], int],
        randomness: Callable[[int], bytes],
        task: str = "",
    ) -> None:
        assert certificate.public_key == key.public
        self.certificate = certificate
        self._key = key
        self._encoded_certificate = encoded_certificate
        self._fleet = fleet_id(certificate.fleet, task)
        self._sequence = sequence
        self._randomness = randomness

    def sign(
        self,
        kind: MessageKind,
        body: object,
        *,
        now: Milliseconds,
        round: int = 0,
        lifetime: Milliseconds = 0,
        extension: bytes = b"",
    ) -> SignedMessage:
        """Sign a dataclass of `messages` as ``kind``, compressed where that helps.

        Args:
            kind: the kind of the message.
            body: a dataclass, or bytes that are the body unchanged.
            now: unix milliseconds.
            round: the round that the message belongs to, 0 for none.
            lifetime: milliseconds until the message expires, or 0 for never.
            extension: kind-specific signed bytes.
        """
        raw = bytes(body) if isinstance(body, bytes | memoryview) else codec.encode(body)
        as_delta = kind in _BULLETIN_KINDS and len(raw) <= limits.MAX_QUICK_TRANSFER_MESSAGE_BYTES
        compressed = (
            compress(raw, level=_ZSTD_LEVEL) if len(raw) >= _MIN_COMPRESSED_BODY_BYTES and not as_delta else raw
        )
        sent = compressed if len(compressed) < len(raw) else raw
        return self.sign_raw(
            kind,
            sent,
            raw_size=len(raw),
            compressed=sent is not raw,
            now=now,
            round=round,
            lifetime=lifetime,
            extension=extension,
        )

    def sign_raw(
        self,
        kind: MessageKind,
        body: bytes,
        *,
        raw_size: int,
        compressed: bool,
        now: Milliseconds,
        round: int = 0,
        lifetime: Milliseconds = 0,
        extension: bytes = b"",
        body_hash: Digest | None = None,
    ) -> SignedMessage:
        """Sign a body that is already encoded, and perhaps compressed.

        Args:
            kind, now, round, lifetime, extension: as for `sign`.
            body: the bytes to send.
            raw_size: bytes once decompressed.
            compressed: whether the body is compressed.
            body_hash: the body's hash, if the caller has computed it already.
        """
        fields = self._header(
            kind,
            now,
            round,
            lifetime,
            body_size=len(body),
            raw_size=raw_size,
            compressed=compressed,
            extension_size=len(extension),
            body_hash=digest(body) if body_hash is None else body_hash,
        )
        return self._message(fields, body, extension)

    def sign_bound(
        self,
        kind: MessageKind,
        fill: Callable[[HeaderFields], tuple[bytes, bytes]],
        *,
        body_size: int,
        extension_size: int,
        now: Milliseconds,
        round: int = 0,
        lifetime: Milliseconds = 0,
    ) -> SignedMessage:
        """Sign a message whose body and extension depend on its header, such as keys that are bound to it.

        Args:
            kind, now, round, lifetime: as for `sign`.
            fill: given the header, whose hash of the body is still all zeros, returns body and extension.
            body_size, extension_size: the sizes of body and extension in bytes, which must be known in advance.
        """
        fields = self._header(
            kind,
            now,
            round,
            lifetime,
            body_size=body_size,
            raw_size=body_size,
            compressed=False,
            extension_size=extension_size,
        )
        body, extension = fill(fields)
        assert (len(body), len(extension)) == (body_size, extension_size)
        return self._message(replace(fields, body_hash=digest(body)), body, extension)

    def _header(
        self,
        kind: MessageKind,
        now: Milliseconds,
        round: int,
        lifetime: Milliseconds,
        *,
        body_size: int,
        raw_size: int,
        compressed: bool,
        extension_size: int,
        body_hash: Digest = _ZERO_HASH,
    ) -> HeaderFields:
        return HeaderFields(
            kind=kind,
            fleet=self._fleet,
            sender=self.certificate.key_id,
            round=round,
            sequence=self._sequence(),
            issued_at=now,
            expires_at=now + lifetime if lifetime else 0,
            message_id=MessageId(bytes(16) if kind in _KINDS_WITHOUT_ID else self._randomness(16)),
            body_size=body_size,
            raw_size=raw_size,
            compressed=compressed,
            body_hash=body_hash,
            extension_size=extension_size,
            certificate_size=len(self._encoded_certificate),
        )

    def _message(self, fields: HeaderFields, body: bytes, extension: bytes) -> SignedMessage:
        signed = fields.encode() + extension
        signature = self._key.sign(signed_bytes(fields.kind, signed))
        return SignedMessage(SignedHeader(fields, extension, signature, self._encoded_certificate, signed), body)
