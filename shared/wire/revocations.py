"""The short revocation list that devices receive instead of the full one, and the notice to a revoked device.

A device accepts no other device's signature, so it needs no other device's revocation. The extension in a signed list's
header repeats the list's version and the entries that devices need. That header is the short list: it is verified
without its body, and a gateway can change neither its entries nor its version.
"""

from __future__ import annotations

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import MAX_EXTENSION_BYTES, Digest, decode_message
from fleetfed.shared.wire.messages import Revocations


def extension_of(revocations: Revocations) -> bytes:
    """Return the extension to sign a list with; empty if a header has no room for the entries that devices need."""
    needed = tuple(sorted(set(revocations.for_devices).intersection(revocations.serials)))
    encoded = codec.encode(Revocations(version=revocations.version, serials=needed))
    return encoded if len(encoded) <= MAX_EXTENSION_BYTES else b""


def short_list(message: bytes) -> bytes:
    """Return what devices get of a verified list: its header, or all of it if the header and the body disagree."""
    revocations, header = decode_message(Revocations, message)
    return header.encode() if header.extension and header.extension == extension_of(revocations) else message


def revoked_header(serial: int, version: int) -> Digest:
    """Return the ``header`` of a receipt that tells a device that list ``version`` revokes its certificate."""
    return Digest(serial.to_bytes(16, "big") + version.to_bytes(16, "big"))


def parse_revoked_header(header: bytes) -> tuple[int, int]:
    """Return the serial number and the version in a `revoked_header`."""
    return int.from_bytes(header[:16], "big"), int.from_bytes(header[16:], "big")
