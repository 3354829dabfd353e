"""The short revocation list, which devices get in place of the whole one, and the word to a revoked device.

A device accepts no other device's signature, so it needs no other device's revocation. The head of a signed list has
the same version with the other entries as its extension. That head is the short list: it is verified without its body,
and a gateway can change neither its entries nor its version.
"""

from __future__ import annotations

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import MAX_EXTENSION, Digest, decode_message
from fleetfed.shared.wire.messages import Revocations


def extension_of(revocations: Revocations) -> bytes:
    """Return the extension to sign a list with; empty if a head has no room for the entries that devices need."""
    needed = tuple(sorted(set(revocations.for_devices).intersection(revocations.serials)))
    encoded = codec.encode(Revocations(version=revocations.version, serials=needed))
    return encoded if len(encoded) <= MAX_EXTENSION else b""


def short_list(message: bytes) -> bytes:
    """Return what devices get of a verified list: its head, or all of it if the head does not agree with the body."""
    revocations, head = decode_message(Revocations, message)
    return head.encode() if head.extension and head.extension == extension_of(revocations) else message


def revoked_head(serial: int, version: int) -> Digest:
    """Return the ``head`` of a receipt that tells a device that list ``version`` revokes its certificate."""
    return Digest(serial.to_bytes(16, "big") + version.to_bytes(16, "big"))


def parse_revoked_head(head: bytes) -> tuple[int, int]:
    """Return the serial number and the version in a `revoked_head`."""
    return int.from_bytes(head[:16], "big"), int.from_bytes(head[16:], "big")
