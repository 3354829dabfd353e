"""Find ``operator.toml``, in the same way for every command and for the Python API."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

CONFIG_ENV_VARIABLE: Final = "FLEETFED_CONFIG"
_FILE_NAME: Final = "operator.toml"
SEARCH_ORDER: Final = f"${CONFIG_ENV_VARIABLE}, ./{_FILE_NAME}, ~/.config/fleetfed/{_FILE_NAME}"


def user_operator_file() -> Path:
    """Return the path of the user's ``operator.toml``, which need not exist."""
    base = Path(os.environ.get("XDG_CONFIG_HOME", ""))
    if not base.is_absolute():
        # `Path.home` raises for a container's user that has no home directory.
        base = Path(os.path.expanduser("~/.config"))
    return base / "fleetfed" / _FILE_NAME


def find_operator_file(path: str | Path | None = None) -> Path | None:
    """Return ``path``, or else the first of `SEARCH_ORDER`, or None.

    A file that ``path`` or the environment names is returned even if it is missing. Otherwise, a typo would send a
    command to another fleet.
    """
    if explicit_path := path or os.environ.get(CONFIG_ENV_VARIABLE):
        return Path(explicit_path)
    return next(filter(os.path.lexists, (Path(_FILE_NAME), user_operator_file())), None)


def operator_file(path: str | Path | None = None) -> Path:
    """Return the result of `find_operator_file`, or else the user's path, so that a later error can name a file."""
    return find_operator_file(path) or user_operator_file()
