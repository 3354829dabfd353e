"""Keep converted Keras models on disk, because converting takes most of a build's time.

A missing, corrupt or unwritable entry only slows the build. The least recently used entries are deleted first.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.metadata
import logging
import os
import re
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final

import msgpack

from fleetfed.shared.system.files import add_checksum, strip_checksum, write_atomic
from fleetfed.shared.system.logs import warn_once
from fleetfed.shared.version import VERSION

_log = logging.getLogger(__name__)

MAX_CACHE_BYTES: Final = 512 << 20
_ENTRY_SUFFIX: Final = ".built"
_TOOLCHAIN_LIBRARIES: Final = (
    "tensorflow",
    "tensorflow-cpu",
    "tensorflow-macos",
    "keras",
    "ai-edge-litert",
    "flatbuffers",
    "numpy",
)
_PACKAGE: Final = Path(__file__).parents[2]
_HASHED: Final = ("models/", "shared/model/", "shared/schema.py", "shared/wire/codec.py", "shared/wire/metric.py")
"""The code that shapes a model file and its card. The version of FleetFed stands for the rest."""
_IMPORT: Final = re.compile(r"^ *from fleetfed\.([\w.]+) import (\([^)]*\)|.*)", re.MULTILINE)


def directory() -> Path | None:
    """Return the cache's directory, or None if ``FLEETFED_CACHE`` is set and empty."""
    configured = os.environ.get("FLEETFED_CACHE")
    if configured is not None:
        return Path(configured) if configured else None
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "fleetfed", "models")


def load(key: bytes) -> list[bytes] | None:
    """Return what `store` has kept for a key with the same versions of FleetFed and its libraries, or None."""
    path = _path(key)
    if path is None:
        return None
    try:
        content = strip_checksum(path.read_bytes())
    except OSError:
        return None
    if content is None:
        return None
    name, *parts = msgpack.unpackb(content)
    with contextlib.suppress(OSError):
        os.utime(path)
    return parts if name == path.name else None


def store(key: bytes, parts: Sequence[bytes]) -> None:
    """Store ``parts`` under a key. The key must cover everything that the parts depend on; see `code_hash`."""
    path = _path(key)
    if path is None or sum(map(len, parts)) > MAX_CACHE_BYTES // 2:
        return
    try:
        # Keep the cache private: an entry holds a model's weights, and becomes code that devices run.
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(path, add_checksum(msgpack.packb([path.name, *parts])), mode=0o600)
        _trim(path.parent)
    except OSError as error:
        warn_once(_log, f"cannot cache models in {path.parent}: {error.strerror}. Set FLEETFED_CACHE")


@cache
def code_hash(*modules: str) -> bytes:
    """Return a hash of these modules of the builder and of their imports, because code can change within a version."""
    sources: dict[Path, str] = {}
    pending = [_PACKAGE / "models" / "builder" / f"{module}.py" for module in modules]
    while pending:
        path = pending.pop()
        if path in sources or not path.relative_to(_PACKAGE).as_posix().startswith(_HASHED) or not path.is_file():
            continue
        sources[path] = path.read_text(encoding="utf-8")
        for module, names in _IMPORT.findall(sources[path]):
            imported = _PACKAGE.joinpath(*module.split("."))
            for name in re.findall(r"\w+", names):
                submodule = imported / f"{name}.py"
                pending += (
                    [submodule] if submodule.exists() else [imported.with_suffix(".py"), imported / "__init__.py"]
                )
    return hashlib.sha256("".join(sources[path] for path in sorted(sources)).encode()).digest()


def _path(key: bytes) -> Path | None:
    root = directory()
    if root is None:
        return None
    if _is_open_to_others(root):
        warn_once(_log, f"the model cache {root} is not used, because another account can write to it")
        return None
    return root / f"{hashlib.sha256(_toolchain() + key).hexdigest()}{_ENTRY_SUFFIX}"


def _is_open_to_others(root: Path) -> bool:
    """Return whether somebody else could plant an entry."""
    try:
        status = root.stat()
    except OSError:
        return False
    return status.st_uid != os.geteuid() or bool(status.st_mode & 0o022)


def _trim(root: Path) -> None:
    total = 0
    # The pattern includes the temporary files of writers that were killed.
    for path in sorted(root.glob(f"*{_ENTRY_SUFFIX}*"), key=lambda entry: entry.stat().st_mtime_ns, reverse=True):
        total += path.stat().st_size
        if total > MAX_CACHE_BYTES:
            path.unlink()


@cache
def _toolchain() -> bytes:
    """Return a hash of the versions of FleetFed and its libraries."""
    digest = hashlib.sha256(VERSION.encode())
    for library in _TOOLCHAIN_LIBRARIES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            digest.update(f"{library} {importlib.metadata.version(library)}\n".encode())
    return digest.digest()
