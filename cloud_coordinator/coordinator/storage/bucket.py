"""Read and write the files of an object store.

fsspec is the client (``s3://bucket/prefix``, ``gs://``, ``file://``, ``memory://``; S3 needs the extra ``s3``).
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.system.blobstore import OBJECT_NAME_PATTERN
from fleetfed.shared.system.extras import how_to_install


class Bucket:
    """The files directly below one URL. Every method raises `StorageError` if the object store fails.

    Args:
        url: The URL of the object store.
        options: A JSON file with keyword arguments for fsspec, such as ``key``, ``secret`` and ``endpoint_url``.

    Raises:
        ConfigError: The URL or the file is invalid, or a package is not installed.
    """

    def __init__(self, url: str, options: Path | None = None) -> None:
        self._url, arguments = url, {} if options is None else _read_options(options)
        try:
            import fsspec

            self._client, prefix = fsspec.core.url_to_fs(url, **arguments | {"use_listings_cache": False})
        except ImportError as error:
            raise ConfigError(f"storage.blobs: {error}: {how_to_install('s3')}") from error
        except (ValueError, TypeError) as error:
            raise ConfigError(f"storage.blobs: {url!r}: {error}") from error
        self._prefix = prefix.rstrip("/")
        protocol = self._client.protocol
        # Local files need a rename to be written atomically. Uploads to an object store are always atomic.
        self._needs_rename = "file" in ((protocol,) if isinstance(protocol, str) else protocol)

    def __str__(self) -> str:
        return self._url

    def read(self, file: str, *, limit: int | None = None) -> bytes | None:
        """Return a file, or its first ``limit`` bytes; None if it is missing."""
        with self._as_storage_error(), suppress(FileNotFoundError):
            return bytes(self._client.cat_file(self._path_of(file), end=limit))
        return None

    def write(self, file: str, data: bytes) -> None:
        """Create or replace a file atomically."""
        with self._as_storage_error():
            if not self._needs_rename:
                self._client.pipe_file(self._path_of(file), data)
                return
            self._client.makedirs(self._prefix, exist_ok=True)
            temporary = self._path_of(f".new-{secrets.token_hex(8)}")
            self._client.pipe_file(temporary, data)
            self._client.mv(temporary, self._path_of(file))

    def remove(self, file: str) -> None:
        """Delete a file if it exists."""
        with self._as_storage_error(), suppress(FileNotFoundError):
            self._client.rm_file(self._path_of(file))

    def names(self) -> set[bytes]:
        """Return the names of the objects, except for named tasks' objects, which are in subdirectories."""
        with self._as_storage_error(), suppress(FileNotFoundError):
            # Not `find`, which ignores errors.
            files = (str(path).rpartition("/")[2] for path in self._client.ls(self._prefix, detail=False))
            return {bytes.fromhex(file) for file in files if OBJECT_NAME_PATTERN.fullmatch(file)}
        return set()

    def _path_of(self, file: str) -> str:
        return f"{self._prefix}/{file}"

    @contextmanager
    def _as_storage_error(self) -> Iterator[None]:
        try:
            yield
        # The libraries behind fsspec share no base class for errors.
        except Exception as error:  # noqa: BLE001
            # Drop the cause: a chained OSError would be reported as a failure of the state directory's disk.
            raise StorageError(f"{self._url}: {error}. Check the object store and its permissions.") from None


def _read_options(path: Path) -> dict[str, Any]:
    try:
        options = json.loads(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"storage.blobs_options: {path}: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"storage.blobs_options: {path}: {error}") from error
    if not isinstance(options, dict):
        raise ConfigError(f"storage.blobs_options: {path} must contain a JSON object")
    return options
