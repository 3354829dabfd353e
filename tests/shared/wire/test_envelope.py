"""The header of a signed message: sizes are checked before anything is read, and the body is bound by its hash."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.signed_fleet import T0, SignedFleet

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.envelope import (
    MAX_BODY_BYTES_BY_KIND,
    MAX_CERTIFICATE_BYTES,
    MAX_EXTENSION_BYTES,
    MessageKind,
    check_body,
    decode_message,
    parse_header,
    signed_bytes,
)
from fleetfed.shared.wire.messages import Request

BODY = Request(command="round.pause")
MESSAGE = SignedFleet().coordinator.sign(MessageKind.REQUEST, BODY, now=T0, extension=b"extension")
HEADER = MESSAGE.header
LIMIT = MAX_BODY_BYTES_BY_KIND[MessageKind.REQUEST]


def rejection(data: bytes) -> RejectReason:
    with pytest.raises(RemoteProtocolError) as caught:
        parse_header(data)
    return caught.value.reason


def test_signed_message_round_trips_through_the_envelope() -> None:
    raw = MESSAGE.encode()
    assert decode_message(Request, raw) == (BODY, HEADER)
    assert (HEADER.encode(), HEADER.message_size) == (raw[: HEADER.size], len(raw))


def test_header_cut_at_any_offset_is_rejected_as_truncated() -> None:
    assert {rejection(HEADER.encode()[:size]) for size in range(HEADER.size)} == {RejectReason.TRUNCATED}


@pytest.mark.parametrize(
    ("offset", "reason"),
    [
        pytest.param(0, RejectReason.MALFORMED, id="magic"),
        pytest.param(4, RejectReason.UNKNOWN_VERSION, id="format"),
        pytest.param(5, RejectReason.UNKNOWN_VERSION, id="kind"),
        pytest.param(6, RejectReason.UNKNOWN_VERSION, id="flags"),
        pytest.param(7, RejectReason.UNKNOWN_VERSION, id="reserved"),
    ],
)
def test_an_unknown_value_in_the_first_bytes_is_rejected(offset: int, reason: RejectReason) -> None:
    raw = bytearray(HEADER.encode())
    raw[offset] = 0x80
    assert rejection(bytes(raw)) is reason


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"body_size": LIMIT + 1, "raw_size": LIMIT + 1}, RejectReason.TOO_LARGE),
        ({"compressed": True, "raw_size": 16 * LIMIT + 1}, RejectReason.TOO_LARGE),
        ({"extension_size": MAX_EXTENSION_BYTES + 1}, RejectReason.TOO_LARGE),
        ({"certificate_size": MAX_CERTIFICATE_BYTES + 1}, RejectReason.TOO_LARGE),
        ({"compressed": False, "body_size": 1, "raw_size": 2}, RejectReason.MALFORMED),
        # The largest sizes pass, so only the rest of the header is missing.
        ({"compressed": True, "body_size": LIMIT, "raw_size": 16 * LIMIT}, RejectReason.TRUNCATED),
    ],
)
def test_sizes_are_checked_from_the_fixed_fields_alone(changes: dict[str, Any], reason: RejectReason) -> None:
    assert rejection(replace(HEADER.fields, **changes).encode()) is reason


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        pytest.param(MESSAGE.body[:-1], RejectReason.TRUNCATED, id="shorter"),
        pytest.param(MESSAGE.body + b"x", RejectReason.MALFORMED, id="longer"),
        pytest.param(MESSAGE.body[::-1], RejectReason.BODY_MISMATCH, id="changed"),
    ],
)
def test_body_that_does_not_match_the_signed_header_is_rejected(body: bytes, reason: RejectReason) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        check_body(HEADER.fields, body)
    assert caught.value.reason is reason


def test_every_kind_has_a_size_limit_and_a_prefix_free_signature_context() -> None:
    assert MAX_BODY_BYTES_BY_KIND.keys() == set(MessageKind)
    contexts = [signed_bytes(kind, b"") for kind in MessageKind]
    assert sum(one.startswith(other) for one in contexts for other in contexts) == len(contexts)
