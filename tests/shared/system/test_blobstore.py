from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.shared.errors import RemoteProtocolError, StorageError
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.blobs import make_publishable


@pytest.fixture
def blobs(tmp_path: Path) -> BlobStore:
    return BlobStore(tmp_path / "blobs")


def test_the_same_object_is_stored_once(blobs: BlobStore) -> None:
    one, two, three = blobs.put(b"a", b"b", b"a")
    assert one == three != two
    assert blobs.get(two) == b"b"


def test_corrupt_or_missing_blob_raises_storage_error(blobs: BlobStore) -> None:
    (name,) = blobs.put(b"content")
    blobs.path(name).write_bytes(b"other")
    with pytest.raises(StorageError, match="corrupt"):
        blobs.get(name)
    with pytest.raises(StorageError, match="restart the service"):
        blobs.get(b"x" * 32)


def test_garbage_collection_removes_unreferenced_blobs_and_temporary_files(blobs: BlobStore, tmp_path: Path) -> None:
    keep, _ = blobs.put(b"keep", b"drop")
    (tmp_path / "blobs" / ".new-0123").write_bytes(b"half")
    assert blobs.collect({keep}) == 2
    assert blobs.get(keep) == b"keep"


def test_a_download_continues_with_its_intact_chunks(blobs: BlobStore) -> None:
    raw = bytes(range(256)) * 4
    made = make_publishable(raw, chunk=50)
    assert blobs.find_chunks(made.ref) == ()
    count = len(made.ref.parts) // 16
    for index in range(1, count):
        blobs.write_chunk(made.ref, index * 50, made.chunk(index))
    blobs.write_chunk(made.ref, 50, b"corrupt")
    assert blobs.find_chunks(made.ref) == tuple(range(2, count))
    with pytest.raises(RemoteProtocolError):
        blobs.unpack(made.ref)
    for index in (0, 1):
        blobs.write_chunk(made.ref, index * 50, made.chunk(index))
    assert blobs.unpack(made.ref) == raw
    assert blobs.chunk(made.ref, 1) == made.chunk(1)
