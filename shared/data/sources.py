"""Choose the reader for ``data.path``, and detect changes of its examples."""

from __future__ import annotations

from pathlib import Path

from fleetfed.shared.data import files, functions, store
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.files import Content
from fleetfed.shared.data.fingerprints import Fingerprints
from fleetfed.shared.data.targets import Targets
from fleetfed.shared.errors import DataError


def read(config: DataConfig, path: Path, targets: Targets) -> Content:
    """Read the examples at a path.

    Raises:
        DataError: They are missing, corrupt, too large or ambiguous.
    """
    if store.is_store(path):
        return functions.join(store.batches(path), config, targets, str(path))
    return files.read(config, path, targets)


def read_fingerprints(path: Path) -> Fingerprints:
    """Return a fingerprint of each example, without holding the examples in memory.

    Raises:
        OSError, ValueError: They are missing or corrupt.
    """
    try:
        return store.fingerprints(path) if store.is_store(path) else files.read_fingerprints(path)
    except DataError as error:
        raise ValueError(str(error)) from error


def stamp(config: DataConfig) -> tuple[object, ...]:
    """Return a value that changes when the examples or their labels change."""
    return tuple(_stamp(path) for path in (config.path, config.labels) if path)


def _stamp(path: Path) -> object:
    try:
        if store.is_store(path):
            return store.stamp(path)
        status = path.stat()
    except (OSError, DataError) as error:
        return str(error)
    return status.st_mtime_ns, status.st_size, status.st_ino
