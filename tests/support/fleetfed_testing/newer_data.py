"""Make data as a newer version writes it, with the must-understand field ``limit``."""

from __future__ import annotations

import msgpack

from fleetfed.shared.trust.signer import Signer
from fleetfed.shared.wire.envelope import open_body, parse_header


def with_limit(encoded: bytes) -> bytes:
    """Return an encoded dataclass with the field."""
    return bytes(msgpack.packb(msgpack.unpackb(encoded) | {"limit": 1, "must_understand": ["limit"]}))


def signed_with_limit(message: bytes, signer: Signer) -> bytes:
    """Return a signed message with the field in its body, and in its extension if it has one."""
    header = parse_header(message)
    fields, extension = header.fields, header.extension and with_limit(header.extension)
    body = with_limit(bytes(open_body(fields, message[header.size :])))
    return signer.sign(fields.kind, body, now=fields.issued_at, round=fields.round, extension=extension).encode()
