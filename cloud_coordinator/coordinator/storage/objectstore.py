"""Replicate the coordinator's blobs to an object store, so that another machine can replace a lost one.

Objects are read from the directory of `BlobStore`. The object store gets every object before the directory does, and
returns those that the directory lacks. So a coordinator whose database is elsewhere (PostgreSQL) can publish, roll back
and continue a round without this machine's disk, and reading an object needs no network.

fsspec is the client (``s3://bucket/prefix``, ``gs://``, ``file://``, ``memory://``; S3 needs the extra ``s3``). Each
fleet needs its own S3 bucket or prefix, because objects that the fleet no longer references are deleted.
"""

from __future__ import annotations

import json
import logging
import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.envelope import Digest, digest
from fleetfed.shared.wire.messages import BlobRef

_log = logging.getLogger(__name__)

_TEMPORARY: Final = ".new-"
_NAME: Final = 64
"""Length of an object's name in hexadecimal digits."""


class ObjectStore(BlobStore):
    """A `BlobStore` whose objects are also in an object store.

    Args:
        root: The local directory. Objects that predate the object store are uploaded first.
        url: The URL of the object store.
        options: Keyword arguments for fsspec, such as ``key``, ``secret`` and ``endpoint_url``.

    Raises:
        ConfigError: The URL is invalid, or its package is not installed.
        StorageError: The directory or the object store cannot be used.
    """

    def __init__(self, root: Path, url: str, options: dict[str, Any] | None = None) -> None:
        super().__init__(root)
        # This is the directory without the methods that are overridden here.
        self._directory = BlobStore(root)
        self._url = url
        try:
            import fsspec

            self._bucket, prefix = fsspec.core.url_to_fs(url, **(options or {}))
        except ImportError as error:
            raise ConfigError(f"storage.blobs: {error}. Run `pip install 'fleetfed[s3]'`") from error
        except (ValueError, TypeError) as error:
            raise ConfigError(f"storage.blobs: {url!r}: {error}") from error
        self._prefix = prefix.rstrip("/")
        self._bucket.use_listings_cache = False
        self._bucket.dircache.clear()
        # Local files need a rename to be written atomically. Uploads to an object store are always atomic.
        self._renames = "file" in self._protocols()
        there = self._remote_names()
        for path in root.iterdir():
            if len(path.name) == _NAME and path.name not in there:
                self._send(path.name, path.read_bytes())

    def put(self, *objects: bytes | memoryview) -> list[Digest]:
        """Store objects durably, in the object store and in the directory; return their names.

        Raises:
            StorageError: The object store or the disk cannot be written.
        """
        for each in objects:
            # An object in the directory is in the object store as well: it came there first, or `__init__` uploaded it.
            name = digest(each)
            if not self._directory.has(name):
                self._send(name.hex(), bytes(each))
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
        self._drop([name.hex()])

    def collect(self, keep: Iterable[bytes]) -> int:
        """Delete every object that is not in ``keep`` from both places; return the number in the directory."""
        keep = set(keep)
        gone = self._directory.collect(keep)
        self._drop(sorted(self._remote_names() - {name.hex() for name in keep}))
        return gone

    def _protocols(self) -> tuple[str, ...]:
        protocol = self._bucket.protocol
        return (protocol,) if isinstance(protocol, str) else tuple(protocol)

    def _at(self, name: str) -> str:
        return f"{self._prefix}/{name}"

    def _send(self, name: str, data: bytes) -> None:
        try:
            if not self._renames:
                self._bucket.pipe_file(self._at(name), data)
                return
            self._bucket.makedirs(self._prefix, exist_ok=True)
            temporary = self._at(f"{_TEMPORARY}{secrets.token_hex(8)}")
            self._bucket.pipe_file(temporary, data)
            self._bucket.mv(temporary, self._at(name))
        except Exception as error:
            raise self._failed(error) from error

    def _fetch(self, name: bytes) -> bool:
        """Copy an object from the object store to the directory; return False if it is missing or corrupt."""
        try:
            data = self._bucket.cat_file(self._at(name.hex()))
        except FileNotFoundError:
            return False
        except Exception as error:
            raise self._failed(error) from error
        if digest(data) != name:
            _log.error("%s: object %s is corrupt. Restore it from a backup.", self._url, name.hex())
            return False
        self._directory.put(data)
        return True

    def _remote_names(self) -> set[str]:
        try:
            # The objects of named tasks are further down.
            found = self._bucket.find(self._prefix, maxdepth=1)
        except FileNotFoundError:
            return set()
        except Exception as error:
            raise self._failed(error) from error
        names = {str(path).rpartition("/")[2] for path in found}
        return {name for name in names if len(name) == _NAME}

    def _drop(self, names: list[str]) -> None:
        for name in names:
            try:
                self._bucket.rm_file(self._at(name))
            except FileNotFoundError:
                continue
            except Exception as error:
                raise self._failed(error) from error

    def _failed(self, error: Exception) -> StorageError:
        # The callers catch every exception, because the libraries behind fsspec share no base class for errors.
        return StorageError(f"{self._url}: {error}. Check the object store and restart the coordinator.")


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
    if not url:
        return BlobStore(root)
    found: dict[str, Any] = {}
    if options is not None:
        try:
            found = json.loads(options.read_bytes())
        except OSError as error:
            raise ConfigError(f"storage.blobs_options: {options}: {error.strerror}") from error
        except ValueError as error:
            raise ConfigError(f"storage.blobs_options: {options}: {error}") from error
        if not isinstance(found, dict):
            raise ConfigError(f"storage.blobs_options: {options} must contain a JSON object")
    return ObjectStore(root, url, found)
