"""Text formatting shared by the Python API and the command line."""

from __future__ import annotations

import math
import shutil
import sys
from pathlib import Path


def format_size(count: float) -> str:
    """Format a number of bytes for people.

    >>> format_size(950), format_size(148_000), format_size(2_398_000)
    ('950 B', '148.0 kB', '2.4 MB')
    """
    if count < 1000:
        return f"{count:.0f} B"
    scale = min(int(math.log10(count) / 3), 3)
    return f"{count / 1000**scale:.1f} {('kB', 'MB', 'GB')[scale - 1]}"


def command_name() -> str:
    """Return how ``fleetfed`` is called here: by its path if it is not on PATH, as before `.venv` is activated."""
    command = sys.argv[0]
    return command if Path(command).name == "fleetfed" and shutil.which("fleetfed") is None else "fleetfed"
