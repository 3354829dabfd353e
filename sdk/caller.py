"""Warnings of the Python API: their categories, and their attribution to the line that called the API."""

from __future__ import annotations

import inspect
import warnings


class DataNoteWarning(UserWarning):
    """A note from reading a simulated device's data, such as the number of skipped examples."""


class RawDataWarning(UserWarning):
    """The model needs standardized data, but gets raw values."""


class PoorResultWarning(UserWarning):
    """The trained model does not beat its baseline or its initial version, or has learned little."""


def warn(message: str, category: type[UserWarning] = UserWarning) -> None:
    """Issue a warning from the first frame outside this package, however deep the call is."""
    level = 1
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith(f"{__package__}."):
        frame = frame.f_back
        level += 1
    warnings.warn(message, category, stacklevel=level)
