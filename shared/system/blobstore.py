"""A content-addressed store on disk for model files, patches, partial sums and optimizer state.

`BlobStore.put` writes to a temporary file that is synced and renamed, so after any crash an object that was put is
complete. Objects never change, so writing twice is harmless and readers need no lock::

    store = BlobStore(Path("state/blobs"))
    name, _ = store.put(data, more)
    assert store.get(name) == data
    store.collect({name})

A download writes its chunks directly into the object's file, without fsync. `BlobStore.find_chunks` finds the intact
chunks by their hashes. Chunks that a power cut corrupted are downloaded again.
"""

from __future__ import annotations

import logging
import re
import secrets
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fleetfed.shared.errors import StorageError
from fleetfed.shared.system.files import Disk
from fleetfed.shared.wire.blobs import is_chunk, part_count, part_size, unwrap
from fleetfed.shared.wire.envelope import Digest, digest
from fleetfed.shared.wire.messages import BlobRef

_log = logging.getLogger(__name__)

OBJECT_NAME_PATTERN = re.compile("[0-9a-f]{64}")
"""The file name of an object. A store never deletes files with other names, except its temporary ones."""
_WRITER_THREADS = 4
_RESTART_REMEDY = "restart the service, which will rebuild the file or report how to recover"


class BlobStore:
    """Immutable objects in one directory.

    Args:
        root: the directory; created if it is missing.
        disk: writes the files; tests pass one that fails.

    Raises:
        StorageError: the directory cannot be created.
    """

    def __init__(self, root: Path, *, disk: Disk | None = None) -> None:
        self.root = root
        self._disk = disk or Disk()
        try:
            root.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise StorageError(f"cannot create the directory {root}: {error.strerror}") from error

    def path(self, name: bytes) -> Path:
        """Return the path of an object, which need not exist."""
        return self.root / name.hex()

    def put(self, *objects: bytes | memoryview) -> list[Digest]:
        """Store objects durably; return their names, BLAKE2b-256 of the content, in order.

        Several objects are hashed and written in parallel, and share one fsync of the directory.

        Raises:
            StorageError: the disk is full, or cannot be written.
        """
        try:
            with ThreadPoolExecutor(_WRITER_THREADS, thread_name_prefix="blobs") as pool:
                staged = list((pool.map if len(objects) > 1 else map)(self._stage, objects))
            written = [(temporary, name) for temporary, name in staged if temporary is not None]
            for temporary, name in written:
                self._disk.replace(temporary, self.path(name))
            if written:
                self._disk.sync(self.root)
        except OSError as error:
            raise StorageError(
                f"{self.root}: {error.strerror}; free some disk space and restart the service"
            ) from error
        return [name for _, name in staged]

    def _stage(self, data: bytes | memoryview) -> tuple[Path | None, Digest]:
        """Write an object to a temporary file. Return that path (None if the object exists) and the object's name."""
        name = digest(data)
        if self.has(name):
            return None, name
        temporary = self.root / f".new-{secrets.token_hex(8)}"
        self._disk.write(temporary, data)
        return temporary, name

    def has(self, name: bytes) -> bool:
        """Return whether an object's file exists. The file of a download may be incomplete."""
        return self.path(name).exists()

    def names(self) -> set[bytes]:
        """Return the names of the objects on this disk."""
        return {bytes.fromhex(path.name) for path in self.root.iterdir() if OBJECT_NAME_PATTERN.fullmatch(path.name)}

    def get(self, name: bytes) -> bytes:
        """Read an object.

        Raises:
            StorageError: it is missing, or its content does not match its hash.
        """
        path = self.path(name)
        try:
            data = path.read_bytes()
        except OSError as error:
            raise StorageError(f"cannot read {path}: {error.strerror}; {_RESTART_REMEDY}") from error
        if digest(data) != name:
            raise StorageError(f"{path} is corrupt; {_RESTART_REMEDY}")
        return data

    def chunk(self, ref: BlobRef, index: int) -> bytes:
        """Read chunk ``index`` as it is published, without checking its hash. The receiver checks it.

        Raises:
            StorageError: the object is missing.
        """
        path = self.path(ref.digest)
        try:
            with path.open("rb") as file:
                file.seek(index * ref.chunk)
                return file.read(part_size(ref, index))
        except OSError as error:
            raise StorageError(f"cannot read {path}: {error.strerror}; {_RESTART_REMEDY}") from error

    def remove(self, name: bytes) -> None:
        """Delete an unreferenced object now, without waiting for `collect`."""
        self._disk.remove(self.path(name))

    def collect(self, keep: Iterable[bytes]) -> int:
        """Delete all objects not in ``keep`` and the temporary files of crashed writes; return how many files that was.

        Do not call it while another thread stores an object that ``keep`` does not have.
        """
        garbage = [*map(self.path, self.names().difference(keep)), *self.root.glob(".new-*")]
        for path in garbage:
            self._disk.remove(path)
        return len(garbage)

    def discard_corrupt(self) -> list[bytes]:
        """Delete the objects on this disk whose content does not match their hash; return their names."""
        corrupt = []
        for path in map(self.path, self.names()):
            if digest(path.read_bytes()).hex() != path.name:
                _log.warning("deleting %s because it is corrupt", path)
                self._disk.remove(path)
                corrupt.append(bytes.fromhex(path.name))
        return corrupt

    # --- Downloads ----------------------------------------------------------------------------------------------------

    def find_chunks(self, ref: BlobRef) -> tuple[int, ...]:
        """Return the indices of the object's chunks that are on disk and match their hashes."""
        try:
            with self.path(ref.digest).open("rb") as file:
                return tuple(i for i in range(part_count(ref)) if is_chunk(ref, i, file.read(part_size(ref, i))))
        except FileNotFoundError:
            return ()

    def write_chunk(self, ref: BlobRef, offset: int, data: bytes) -> None:
        """Write a verified chunk at its offset in bytes."""
        self._disk.write_at(self.path(ref.digest), offset, data)

    def unpack(self, ref: BlobRef) -> bytes:
        """Return a downloaded object, verified and decompressed.

        Raises:
            RemoteProtocolError: `BODY_MISMATCH`: it is missing or incomplete; `DECOMPRESSION`.
        """
        try:
            data = self.path(ref.digest).read_bytes()
        except FileNotFoundError:
            data = b""
        return unwrap(ref, data)
