"""Convert between the paths of SQLite files and database URLs, in which ``?`` and ``%`` have a meaning."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote_to_bytes

_SQLITE_URL_PREFIX: Final = "sqlite:///"
SCHEMA_PARAMETER: Final = "fleetfed_schema"
"""The parameter of a PostgreSQL URL that names a task's schema. It does not reach the driver."""


def sqlite_url(file: Path) -> str:
    """Return the URL of the SQLite database in ``file``."""
    return _SQLITE_URL_PREFIX + quote(os.fsencode(file))


def database_file(url: str) -> Path | None:
    """Return the file of an SQLite database; None for a database of another kind."""
    if not url.startswith(_SQLITE_URL_PREFIX):
        return None
    return Path(os.fsdecode(unquote_to_bytes(url.removeprefix(_SQLITE_URL_PREFIX).partition("?")[0])))
