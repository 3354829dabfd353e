"""Attribute a warning to the line that called the Python API."""

from __future__ import annotations

import inspect
import warnings


def warn(message: str) -> None:
    """Issue a `UserWarning` from the first frame outside this package, however deep the call is."""
    level = 1
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith(f"{__package__}."):
        frame = frame.f_back
        level += 1
    warnings.warn(message, stacklevel=level)
