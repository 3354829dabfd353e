"""Check that this account can use ``--dir``. In a container, a bind mount often belongs to root."""

from __future__ import annotations

import os
from pathlib import Path

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.fatal import find_disk_problem


def require_access(directory: Path, *, write: bool) -> None:
    """Raise `ConfigError` if another account's ownership keeps this one from entering, or writing to, a directory.

    For a missing directory, its nearest existing parent counts.
    """
    directory = directory.absolute()
    existing = next(path for path in (directory, *directory.parents) if os.path.exists(path))
    mode = os.X_OK | os.W_OK if write else os.X_OK
    owner = existing.stat().st_uid
    user = os.geteuid()
    # A read-only disk has its own message.
    if os.access(existing, mode, effective_ids=True) or owner == user or find_disk_problem(existing):
        return
    raise ConfigError(
        f"the user {user} cannot write to {existing}, which belongs to the user {owner}. Use a directory that belongs "
        f"to the user {user}. For a container's bind mount, run `chown {user}:{os.getegid()} DIRECTORY` on the host"
    )
