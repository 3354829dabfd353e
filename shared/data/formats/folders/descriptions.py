"""Read a file that describes an export's pictures, within a limit on its size."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fleetfed.shared.data.text.lines import read_start
from fleetfed.shared.errors import DataError, DataProblem

_MAX_FILE_CHARACTERS: Final = 1 << 24
"""This holds about 60,000 pictures."""


def read_description(path: Path, encoding: str) -> str:
    """Return a file's text. Raise `DataError` if it is too long, or `OSError`."""
    text = read_start(path, encoding, _MAX_FILE_CHARACTERS + 1)
    if len(text) > _MAX_FILE_CHARACTERS:
        problem = f"{path} has more than {_MAX_FILE_CHARACTERS:,} characters"
        raise DataError(DataProblem.UNREADABLE, f"{problem}. Split the export into several directories")
    return text


def format_error(path: Path, owner: str, error: Exception) -> DataError:
    """Return the error for a file that its parser has rejected. ``owner`` is a name such as "COCO's"."""
    problem = f"it lacks the key {error}" if isinstance(error, KeyError) else str(error)
    message = f"{path} is not in {owner} format: {problem}. Correct the file, or export it again"
    return DataError(DataProblem.UNREADABLE, message)
