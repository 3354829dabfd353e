"""Objects in a bucket behind the directory: what a lost disk loses, and what a bucket that fails does."""

from __future__ import annotations

import json
import shutil
import uuid
from pathlib import Path
from typing import Any

import fsspec
import pytest

from fleetfed.cloud_coordinator.coordinator.storage.bucket import Bucket
from fleetfed.cloud_coordinator.coordinator.storage.objectstore import ObjectStore, open_blobs
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.blobs import wrap
from fleetfed.shared.wire.envelope import digest


@pytest.fixture(params=["memory", "file"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A bucket of its own."""
    return f"memory://{uuid.uuid4()}/fleet" if request.param == "memory" else f"file://{tmp_path}/bucket/fleet"


def remote(url: str) -> dict[str, bytes]:
    bucket, prefix = fsspec.core.url_to_fs(url)
    return {str(path).rpartition("/")[2]: bucket.cat_file(path) for path in bucket.find(prefix)}


def test_objects_are_fetched_from_the_bucket_after_disk_loss(url: str, tmp_path: Path) -> None:
    names = ObjectStore(tmp_path / "one", url).put(b"model", b"x" * 300_000)
    shutil.rmtree(tmp_path / "one")
    other = ObjectStore(tmp_path / "two", url)
    assert all(other.has(name) for name in names)
    assert other.get(names[0]) == b"model"
    assert other.chunk(wrap(b"x" * 300_000, raw_size=1, chunk=299_998).ref, 1) == b"xx"
    assert BlobStore(tmp_path / "two").get(names[0]) == b"model", "it is on the new disk now"


def test_failed_upload_leaves_no_local_object(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = ObjectStore(tmp_path / "blobs", url)
    bucket = fsspec.core.url_to_fs(url)[0]

    def reject(*_: Any, **__: Any) -> None:
        raise ConnectionError("no route")

    monkeypatch.setattr(type(bucket), "pipe_file", reject)
    with pytest.raises(StorageError, match=r"no route\. Check the object store"):
        store.put(b"new")
    assert not BlobStore(tmp_path / "blobs").has(digest(b"new"))


def test_existing_local_objects_are_uploaded_to_a_new_bucket(url: str, tmp_path: Path) -> None:
    BlobStore(tmp_path / "blobs").put(b"old")
    (tmp_path / "blobs" / ".new-0123").write_bytes(b"half")
    store = ObjectStore(tmp_path / "blobs", url)
    assert remote(url) == {digest(b"old").hex(): b"old"}
    store.put(b"old", b"new")
    assert sorted(remote(url).values()) == [b"new", b"old"]


def test_collect_and_remove_delete_objects_from_the_bucket(url: str, tmp_path: Path) -> None:
    store = ObjectStore(tmp_path / "blobs", url)
    keep, drop, _ = store.put(b"keep", b"drop", b"other")
    store.remove(drop)
    assert not store.has(drop)
    assert store.collect({keep}) == 1
    assert list(remote(url).values()) == [b"keep"]
    assert store.get(keep) == b"keep"
    store.remove(drop)


def test_corrupt_object_in_the_bucket_is_rejected(url: str, tmp_path: Path) -> None:
    (name,) = ObjectStore(tmp_path / "one", url).put(b"content")
    bucket, prefix = fsspec.core.url_to_fs(url)
    bucket.pipe_file(f"{prefix}/{name.hex()}", b"other")
    other = ObjectStore(tmp_path / "two", url)
    assert not other.has(name)
    with pytest.raises(StorageError):
        other.get(name)


def test_reading_a_missing_object_raises_storage_error(url: str, tmp_path: Path) -> None:
    store = ObjectStore(tmp_path / "blobs", url)
    assert not store.has(b"x" * 32)
    with pytest.raises(StorageError):
        store.chunk(wrap(b"x", raw_size=1).ref, 0)


@pytest.mark.parametrize("error", [PermissionError("403"), OSError("503")])
def test_failed_listing_is_no_empty_store(url: str, monkeypatch: pytest.MonkeyPatch, error: OSError) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise error

    bucket = Bucket(url)
    assert bucket.names() == set()
    bucket.write("a" * 64, b"model")
    monkeypatch.setattr(type(fsspec.core.url_to_fs(url)[0]), "ls", fail)
    with pytest.raises(StorageError, match=str(error)):
        bucket.names()


def test_invalid_blob_url_or_options_raise_config_error(tmp_path: Path) -> None:
    assert type(open_blobs(tmp_path / "blobs", "", None)) is BlobStore
    with pytest.raises(ConfigError, match=r"storage\.blobs"):
        open_blobs(tmp_path / "blobs", "nonsense://bucket", None)
    options = tmp_path / "options.json"
    for text in ("[]", "{"):
        options.write_text(text)
        with pytest.raises(ConfigError, match=r"storage\.blobs_options"):
            open_blobs(tmp_path / "blobs", "memory://x", options)
    with pytest.raises(ConfigError, match="No such file"):
        open_blobs(tmp_path / "blobs", "memory://x", tmp_path / "nowhere.json")
    options.write_text(json.dumps({"skip_instance_cache": True}))
    assert isinstance(open_blobs(tmp_path / "blobs", "memory://x", options), ObjectStore)


@pytest.mark.slow
def test_object_store_round_trips_through_an_s3_server(tmp_path: Path) -> None:
    """moto's server, where it and s3fs are installed (pip install s3fs 'moto[server]')."""
    pytest.importorskip("s3fs")
    server = pytest.importorskip("moto.server").ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    try:
        host, port = server.get_host_and_port()
        options = tmp_path / "options.json"
        given = {"key": "k", "secret": "s", "endpoint_url": f"http://{host}:{port}"}
        options.write_text(json.dumps(given))
        fsspec.filesystem("s3", **given).mkdir("fleets")
        names = open_blobs(tmp_path / "one", "s3://fleets/demo", options).put(b"model", b"x" * 300_000)
        other = open_blobs(tmp_path / "two", "s3://fleets/demo", options)
        assert other.get(names[0]) == b"model"
        assert other.chunk(wrap(b"x" * 300_000, raw_size=1, chunk=299_998).ref, 1) == b"xx"
        assert not other.has(b"y" * 32)
        bucket = Bucket("s3://fleets/demo", options)
        assert bucket.names() == set(names)
        fsspec.filesystem("s3", **given).pipe_file(f"fleets/demo/{'a' * 64}", b"from another machine")
        assert len(bucket.names()) == 3
        other.collect({names[0]})
        assert not open_blobs(tmp_path / "three", "s3://fleets/demo", options).has(names[1])
        options.write_text(json.dumps({**given, "endpoint_url": "http://127.0.0.1:9"}))
        with pytest.raises(StorageError, match="Check the object store"):
            open_blobs(tmp_path / "four", "s3://fleets/demo", options)
    finally:
        server.stop()
