"""Delta encoding of signed messages: a zstd frame whose dictionary is what the receiver already has.

Decoding restores the signed bytes exactly, and the result is then verified like any other message. A wrong dictionary
can therefore lose a message, but never change one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import zstandard

from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.compression import decompress_within
from fleetfed.shared.wire.envelope import FIELDS_BYTES, SignedHeader, digest, parse_header
from fleetfed.shared.wire.messages import Receipt
from fleetfed.shared.wire.results import Results, RoundResult
from fleetfed.shared.wire.selection import split_fraction

_ZSTD_LEVEL: Final = 13
"""The lowest level at which zstd uses matches of three bytes in small inputs."""
_REPLY_MAGIC: Final = b"FFD1"
_ACCEPTANCE_MAGIC: Final = b"FFD2"
_TYPICAL_RESULTS_BODY: Final = codec.encode(Results(rounds=(RoundResult(round=1, plan=bytes(8)),)))


def header_of(message: bytes) -> SignedHeader:
    """Parse the header of a signed message, which may follow a selection fraction.

    Raises:
        RemoteProtocolError: as `parse_header`.
    """
    return parse_header(split_fraction(message)[0])


def toggle_hash(message: bytes) -> bytes:
    """XOR the body hash in a message's header with the hash of its body. A second call restores the message.

    This turns 32 incompressible bytes into zeros.

    Raises:
        RemoteProtocolError: as `parse_header`.
    """
    signed = split_fraction(message)[0]
    header = parse_header(signed)
    end = len(message) - len(signed) + FIELDS_BYTES
    toggled = bytes(a ^ b for a, b in zip(header.fields.body_hash, digest(signed[header.size :]), strict=True))
    return message[: end - len(toggled)] + toggled + message[end:]


def encode_delta(message: bytes, base: bytes) -> bytes:
    """Encode a signed message for a receiver that has the bytes ``base``."""
    compressor = zstandard.ZstdCompressor(level=_ZSTD_LEVEL, dict_data=_dictionary(base))
    return compressor.compress(toggle_hash(message)).removeprefix(zstandard.FRAME_HEADER)


def decode_delta(delta: bytes, base: bytes) -> bytes:
    """Restore a signed message of at most `limits.MAX_PACKET_BYTES` bytes. It is not verified.

    Raises:
        RemoteProtocolError: the delta is corrupt or too large, or needs other bytes than ``base``.
    """
    frame = zstandard.FRAME_HEADER + delta
    return toggle_hash(decompress_within(frame, limit=limits.MAX_PACKET_BYTES, dictionary=_dictionary(base)))


def _dictionary(base: bytes) -> zstandard.ZstdCompressionDict:
    return zstandard.ZstdCompressionDict(base, dict_type=zstandard.DICT_TYPE_RAWCONTENT)


def encode_reply(message: bytes, accepted: Receipt | None = None) -> bytes:
    """Encode a gateway's receipt or results for a device that has the gateway's certificate.

    Args:
        message: the signed message.
        accepted: the message's body, if the message is a receipt that accepts an update or decline. The device can
            predict that body.
    """
    base = _reply_dictionary(parse_header(message))
    if accepted is None:
        return _REPLY_MAGIC + encode_delta(message, base)
    # An older device cannot predict fields that were added later, so use only the original fields.
    predicted = Receipt(message_id=accepted.message_id, header=accepted.header)
    return _acceptance_prefix(accepted) + encode_delta(message, base + codec.encode(predicted))


def decode_reply(payload: bytes, earlier: SignedHeader | None, awaited: Iterable[Receipt] = ()) -> bytes | None:
    """Restore a message from `encode_reply`. Any other payload is returned unchanged.

    Args:
        payload: the received bytes.
        earlier: the header of any message that the gateway signed with the same certificate; None if there is none.
        awaited: the bodies of the receipts that would accept the device's answers.

    Returns:
        The signed message, or None if it accepts an answer that the device no longer has.

    Raises:
        RemoteProtocolError: as `decode_delta`.
    """
    if not payload.startswith((_REPLY_MAGIC, _ACCEPTANCE_MAGIC)):
        return payload
    base = b"" if earlier is None else _reply_dictionary(earlier)
    if payload.startswith(_REPLY_MAGIC):
        return decode_delta(payload.removeprefix(_REPLY_MAGIC), base)
    for receipt in awaited:
        if payload.startswith(prefix := _acceptance_prefix(receipt)):
            return decode_delta(payload.removeprefix(prefix), base + codec.encode(receipt))
    return None


def _acceptance_prefix(receipt: Receipt) -> bytes:
    return _ACCEPTANCE_MAGIC + receipt.message_id[:4]


def _reply_dictionary(header: SignedHeader) -> bytes:
    return header.fields.fleet + header.fields.sender + header.certificate + _TYPICAL_RESULTS_BODY
