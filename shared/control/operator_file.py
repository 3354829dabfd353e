"""Find ``operator.toml``, in the same way for every command and for the Python API."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

VARIABLE: Final = "FLEETFED_CONFIG"
_NAME: Final = "operator.toml"
SEARCH_ORDER: Final = f"${VARIABLE}, ./{_NAME}, ~/.config/fleetfed/{_NAME}"


def user_operator_file() -> Path:
    """Return the path of the user's ``operator.toml``, which need not exist."""
    base = Path(os.environ.get("XDG_CONFIG_HOME", ""))
    if not base.is_absolute():
        # `Path.home` raises for a container's user that has no home directory.
        base = Path(os.path.expanduser("~/.config"))
    return base / "fleetfed" / _NAME


def find_operator_file(given: str | Path | None = None) -> Path | None:
    """Return ``given``, or else the first of `SEARCH_ORDER`, or None.

    A file that ``given`` or the environment names is returned even if it is missing. Otherwise, a typing error would
    send a command to another fleet.
    """
    if named := given or os.environ.get(VARIABLE):
        return Path(named)
    return next(filter(os.path.lexists, (Path(_NAME), user_operator_file())), None)


def operator_file(given: str | Path | None = None) -> Path:
    """Return the result of `find_operator_file`, or else the user's file, which its reader reports as missing."""
    return find_operator_file(given) or user_operator_file()
