from __future__ import annotations

import contextlib

import pytest
from fleetfed_testing.signed_fleet import SignedFleet
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.delta import decode_delta, decode_reply, encode_delta, encode_reply
from fleetfed.shared.wire.envelope import decode_message
from fleetfed.shared.wire.messages import Receipt
from fleetfed.shared.wire.selection import with_fraction

FLEET = SignedFleet()
GATEWAY = FLEET.signer("g-north", Role.GATEWAY)
PLAN, SIGNED = FLEET.plan(1)
FIRST, SECOND = SIGNED.encode(), FLEET.plan(2)[1].encode()


@pytest.mark.parametrize("message", [SECOND, with_fraction(SECOND, 0.5, 0.5), SECOND + b"a body with another hash"])
@pytest.mark.parametrize("known", [b"", FIRST])
def test_a_delta_restores_the_exact_bytes(message: bytes, known: bytes) -> None:
    assert decode_delta(encode_delta(message, known), known) == message


def test_delta_declaring_more_than_the_packet_limit_is_rejected() -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        decode_delta(encode_delta(FIRST + bytes(limits.MAX_PACKET_BYTES), b""), b"")
    assert caught.value.reason is RejectReason.TOO_LARGE


@given(data=st.data())
def test_corrupt_delta_raises_only_remote_protocol_error(data: st.DataObject) -> None:
    delta = bytearray(encode_delta(SECOND, FIRST))
    delta[data.draw(st.integers(0, len(delta) - 1))] ^= data.draw(st.integers(0, 255))
    with contextlib.suppress(RemoteProtocolError):
        decode_delta(bytes(delta[: data.draw(st.integers(0, len(delta)))]), FIRST)


def test_delta_encoded_reply_requires_an_earlier_gateway_header() -> None:
    receipt = FLEET.receipt(FLEET.update("d-1", PLAN, SIGNED.header.hash).header, signer=GATEWAY, round=1)
    earlier = FLEET.cosign(PLAN, SIGNED.header.hash, GATEWAY).header
    reply = encode_reply(receipt)
    assert len(reply) < len(receipt) / 2
    assert decode_reply(reply, earlier) == decode_reply(receipt, None) == receipt
    with pytest.raises(RemoteProtocolError):
        decode_reply(reply, None)


def test_compact_receipt_decodes_only_with_a_matching_candidate_body() -> None:
    signed = [FLEET.receipt(FLEET.update(d, PLAN, SIGNED.header.hash).header, signer=GATEWAY, round=1) for d in "ab"]
    bodies = [decode_message(Receipt, each)[0] for each in signed]
    earlier = FLEET.cosign(PLAN, SIGNED.header.hash, GATEWAY).header
    reply = encode_reply(signed[1], bodies[1])
    assert len(reply) < len(encode_reply(signed[1])) - 40
    assert decode_reply(reply, earlier, bodies) == signed[1]
    assert decode_reply(reply, earlier, bodies[:1]) is None
