"""Objects are cut into chunks, and each chunk can be verified alone."""

from __future__ import annotations

import dataclasses
import os

import pytest

from fleetfed.shared.errors import LocalProtocolError, RemoteProtocolError
from fleetfed.shared.wire.blobs import check_ref, make_publishable, publishable_card, unwrap


@pytest.mark.parametrize("size", [1, 1 << 17, (1 << 17) + 1])
def test_a_card_is_published_uncompressed_in_a_valid_frame(size: int) -> None:
    item = publishable_card(bytes(size))
    assert len(item.data) == 9 + size + 3 * -(-size // (1 << 17))
    assert unwrap(item.ref, item.data) == bytes(size)


def test_blob_reference_with_inconsistent_sizes_is_rejected() -> None:
    ref = make_publishable(os.urandom(1000), chunk=300).ref
    for bad in (
        dataclasses.replace(ref, size=ref.size + 300),
        dataclasses.replace(ref, parts=ref.parts[:-1]),
        dataclasses.replace(ref, chunk=1),
    ):
        with pytest.raises(RemoteProtocolError):
            check_ref(bad)


def test_empty_blob_cannot_be_published() -> None:
    with pytest.raises(LocalProtocolError):
        make_publishable(b"")
