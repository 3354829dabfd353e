"""The extension of an update's header."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleetfed_testing.signed_fleet import T0, SignedFleet

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.envelope import MessageKind, digest
from fleetfed.shared.wire.limits import MAX_ROUND_USAGE_BYTES_OR_MS
from fleetfed.shared.wire.update import SEALED_KEY_BYTES, UpdateExtension, Usage

SIGNER = SignedFleet().signer("d-1")
PLAIN = UpdateExtension(bits=4, lane_bits=16, dimension=10, meta_words=3, plan=digest(b"plan"), model_sha256=bytes(32))


def decoded(extension: bytes, kind: MessageKind = MessageKind.UPDATE) -> UpdateExtension:
    message = SIGNER.sign_raw(kind, b"", raw_size=0, compressed=False, now=T0, extension=extension)
    return UpdateExtension.decode(message.header)


@pytest.mark.parametrize("usage", [None, Usage(1, 2, 3, 4)])
@pytest.mark.parametrize("boxes", [0, 2])
def test_update_extension_round_trips_with_optional_boxes_and_usage(boxes: int, usage: Usage | None) -> None:
    extension = replace(PLAIN, boxes=tuple(bytes([n]) * SEALED_KEY_BYTES for n in range(boxes)), usage=usage)
    assert decoded(extension.encode()) == extension


def test_usage_above_the_field_maximum_is_capped() -> None:
    assert decoded(replace(PLAIN, usage=Usage(sent=1 << 40)).encode()).usage == Usage(sent=MAX_ROUND_USAGE_BYTES_OR_MS)


@pytest.mark.parametrize(
    ("extension", "kind"),
    [
        pytest.param(PLAIN.encode()[:-1], MessageKind.UPDATE, id="short"),
        pytest.param(PLAIN.encode() + bytes(SEALED_KEY_BYTES - 1), MessageKind.UPDATE, id="part of a box"),
        pytest.param(PLAIN.encode() + bytes(4 * SEALED_KEY_BYTES), MessageKind.UPDATE, id="four boxes"),
        pytest.param(PLAIN.encode(), MessageKind.DECLINE, id="another kind"),
    ],
)
def test_invalid_update_extension_is_rejected_as_malformed(extension: bytes, kind: MessageKind) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        decoded(extension, kind)
    assert caught.value.reason is RejectReason.MALFORMED
