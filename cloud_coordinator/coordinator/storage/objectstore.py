"""Replicate the coordinator's blobs to an object store, so that another machine can replace a lost one.

Objects are read from the directory of `BlobStore`. Each object is written to the object store first, and is fetched
from there if the directory lacks it. So a coordinator whose database is elsewhere (PostgreSQL) can publish, roll back
and continue a round without this machine's disk, and reading an object needs no network.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from pathlib import Path

from fleetfed.cloud_coordinator.coordinator.storage.bucket import Bucket
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.envelope import Digest, digest
from fleetfed.shared.wire.messages import BlobRef

_log = logging.getLogger(__name__)


class ObjectStore(BlobStore):
    """A `BlobStore` whose objects are also in an object store.

    Args:
        root: The local directory. Objects that predate the object store are uploaded first.
        url, options: As for `Bucket`.

    Raises:
        ConfigError: The URL is invalid, or its package is not installed.
        StorageError: The directory or the object store cannot be used.
    """

    def __init__(self, root: Path, url: str, options: Path | None = None) -> None:
        super().__init__(root)
        # A plain `BlobStore` on the same directory, for local access that bypasses this class's overrides.
        self._directory = BlobStore(root)
        self.bucket = Bucket(url, options)
        for name in self.names() - self.bucket.names():
            self.bucket.write(name.hex(), self.path(name).read_bytes())

    def put(self, *objects: bytes | memoryview) -> list[Digest]:
        """Store objects durably, in the object store and in the directory; return their names.

        Raises:
            StorageError: The object store or the disk cannot be written.
        """
        for content in objects:
            # An object in the directory is in the object store as well: `put` wrote it there first, or `__init__`
            # uploaded it.
            name = digest(content)
            if not self._directory.has(name):
                self.bucket.write(name.hex(), bytes(content))
        return self._directory.put(*objects)

    def has(self, name: bytes) -> bool:
        """Return whether the object exists; fetch it from the object store if the directory lacks it."""
        return self._directory.has(name) or self._fetch(name)

    def get(self, name: bytes) -> bytes:
        """Read an object.

        Raises:
            StorageError: It is missing, or its content does not match its hash.
        """
        self.has(name)
        return self._directory.get(name)

    def chunk(self, ref: BlobRef, index: int) -> bytes:
        """Read a chunk of an object.

        Raises:
            StorageError: It is missing.
        """
        self.has(ref.digest)
        return self._directory.chunk(ref, index)

    def remove(self, name: bytes) -> None:
        """Delete an unreferenced object from the directory and the object store."""
        self._directory.remove(name)
        self.bucket.remove(name.hex())

    def collect(self, keep: Iterable[bytes]) -> int:
        """Delete every object that is not in ``keep`` from both places; return how many were deleted locally."""
        keep = set(keep)
        deleted = self._directory.collect(keep)
        for name in self.bucket.names() - keep:
            self.bucket.remove(name.hex())
        return deleted

    def _fetch(self, name: bytes) -> bool:
        """Copy an object from the object store to the directory; return False if it is missing or corrupt."""
        data = self.bucket.read(name.hex())
        if data is None:
            return False
        if digest(data) != name:
            _log.error("%s: object %s is corrupt. Restore it from a backup.", self.bucket, name.hex())
            return False
        self._directory.put(data)
        return True


def open_blobs(root: Path, url: str, options: Path | None) -> BlobStore:
    """Open the directory alone, or with an object store behind it.

    Args:
        root: The directory.
        url: The URL of the object store, or empty.
        options: A JSON file with keyword arguments for fsspec.

    Raises:
        ConfigError: The URL or the file is wrong, or a package is missing.
        StorageError: The directory or the object store cannot be used.
    """
    return ObjectStore(root, url, options) if url else BlobStore(root)
