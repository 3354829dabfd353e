"""Find the paths that a service's sandbox must expose. Nothing that the service controls may affect them."""

from __future__ import annotations

import os
import pwd
import stat
import sys
from pathlib import Path
from typing import Final

from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.settings import Table
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.plugins import file_of

_HIDDEN_DIRECTORIES: Final = ("/home", "/root", "/tmp", "/var/tmp")  # noqa: S108 - what ProtectHome and PrivateTmp hide
_BLOB_STORE_ROOTS: Final = ("/srv", "/mnt", "/media")
_MAX_SYMLINKS: Final = 40


def readable_paths(service: LocalService, settings: Table) -> list[Path]:
    """Return the software and data directories that the service needs but that the sandbox would hide.

    Raises:
        ConfigError: The service's account could not read one of them.
    """
    needed = {Path(sys.prefix), Path(sys.base_prefix), Path(__file__).resolve().parents[2]}
    for path in _data_paths(service, settings):
        target = _resolve(service, path)
        if target is not None and os.path.isdir(target):
            needed.add(path)
        else:
            # Mount the parent, because a bind mount of a single file keeps the old content if the file is replaced.
            needed.add(path.parent)

    hidden = set()
    for directory in needed:
        target = _resolve(service, directory)
        if target is not None:
            hidden |= {candidate for candidate in (directory, target) if _is_hidden(candidate)}
    for hidden_path in hidden:
        is_private = os.path.exists(hidden_path) and not hidden_path.stat().st_mode & stat.S_IXOTH
        if str(hidden_path) in _HIDDEN_DIRECTORIES or is_private:
            raise ConfigError(
                f"the account {service.account} cannot use {hidden_path}. Put data in a readable directory of its own, "
                "such as /srv/data, and software in /opt"
            )
    return sorted(hidden)


def writable_paths(service: LocalService, settings: Table) -> list[Path]:
    """Return the directories other than its own that the service writes to.

    Raises:
        ConfigError: The blob store is not under /srv, /mnt or /media, or the service could redirect its path.
    """
    store = settings.get("storage", {}).get("blobs", "").removeprefix("file://")
    if not store.startswith("/"):
        return []
    path = _normalized(Path(store))
    if path.is_relative_to(service.directory):
        return []
    target = _resolve(service, path)
    if target is None or not any(Path(root) in target.parents for root in _BLOB_STORE_ROOTS):
        raise ConfigError(
            f"storage.blobs is {store!r}, but a service may write only to a directory below "
            f"{', '.join(_BLOB_STORE_ROOTS)}, "
            "whose parents it does not own. Move or mount the store there"
        )
    return [target]


def _data_paths(service: LocalService, settings: Table) -> list[Path]:
    paths: list[Path] = []
    for task in (settings, *settings.get("tasks", {}).values()):
        for table in ("data", "validation"):
            data = task.get(table, {})
            sources = data.get("path"), file_of(data.get("processing", ""))
            paths += (_normalized(service.directory / source) for source in sources if source)
    return paths


def _is_hidden(path: Path) -> bool:
    return any(path.is_relative_to(directory) for directory in _HIDDEN_DIRECTORIES)


def _normalized(path: Path) -> Path:
    return Path("/", os.path.normpath(path).lstrip("/"))


def _resolve(service: LocalService, path: Path, links: int = 0) -> Path | None:
    """Resolve a path's symlinks. Return None if the service could redirect the path."""
    current = Path("/")
    for part in path.parts[1:]:
        if current == service.directory or _is_owned(service, current):
            return None
        current = _normalized(current / part)
        if os.path.islink(current):
            if _is_owned(service, current) or links == _MAX_SYMLINKS:
                return None
            target = _resolve(service, current.parent / current.readlink(), links + 1)
            if target is None:
                return None
            current = target
    return current


def _is_owned(service: LocalService, path: Path) -> bool:
    try:
        return path.lstat().st_uid == pwd.getpwnam(service.account).pw_uid
    except (KeyError, OSError, ValueError):
        return False
