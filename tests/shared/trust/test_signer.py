"""What a signer writes into a header."""

from __future__ import annotations

import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.envelope import Digest, MessageKind, digest, open_body, parse_header
from fleetfed.shared.wire.limits import MAX_QUICK_TRANSFER_MESSAGE_BYTES

KIND = MessageKind.UPDATE


@pytest.mark.parametrize("given", [{}, {"round": 3, "lifetime": 5}])
def test_all_signing_methods_produce_consistent_headers(given: dict) -> None:
    signer = SignedFleet().signer("d-1")
    messages: list[SignedMessage] = [
        signer.sign(KIND, b"body", now=10, **given),
        signer.sign_raw(KIND, b"body", raw_size=4, compressed=False, now=10, **given),
        signer.sign_bound(KIND, lambda _: (b"body", b""), body_size=4, extension_size=0, now=10, **given),
    ]
    for sequence, message in enumerate(messages, 1):
        header = parse_header(message.encode())
        fields = header.fields
        assert (header, header.extension, open_body(fields, message.body)) == (message.header, b"", b"body")
        assert (fields.sequence, fields.message_id, fields.issued_at) == (sequence, message.id, 10)
        assert (fields.round, fields.expires_at) == ((3, 15) if given else (0, 0))


def test_an_extension_and_a_known_hash_are_signed_as_given() -> None:
    signer, known = SignedFleet().signer("d-1"), Digest(digest(b"other"))
    assert signer.sign(KIND, b"", now=1, extension=b"more").header.extension == b"more"
    raw = signer.sign_raw(KIND, b"", raw_size=0, compressed=False, now=1, body_hash=known)
    assert raw.header.fields.body_hash == known


@pytest.mark.parametrize(
    ("body", "compressed"),
    [(bytes(511), False), (bytes(512), True), (b"".join(digest(bytes([i])) for i in range(20)), False)],
    ids=["small", "large", "random"],
)
def test_body_is_compressed_only_when_it_becomes_smaller(body: bytes, compressed: bool) -> None:
    assert SignedFleet().signer("d-1").sign(KIND, body, now=1).header.fields.compressed is compressed


@pytest.mark.parametrize(
    ("size", "compressed"), [(MAX_QUICK_TRANSFER_MESSAGE_BYTES, False), (MAX_QUICK_TRANSFER_MESSAGE_BYTES + 1, True)]
)
def test_plan_is_compressed_only_if_it_is_too_long_for_a_delta(size: int, compressed: bool) -> None:
    message = SignedFleet().signer("d-1").sign(MessageKind.PLAN, bytes(size), now=1)
    assert message.header.fields.compressed is compressed


def test_message_id_is_random_only_for_a_kind_that_is_answered() -> None:
    signer = SignedFleet().identity("d-1").signer(sequence=lambda: 1, randomness=lambda size: b"r" * size)
    assert signer.sign(KIND, b"", now=1).id == b"r" * 16
    assert signer.sign(MessageKind.RECEIPT, b"", now=1).id == bytes(16)
