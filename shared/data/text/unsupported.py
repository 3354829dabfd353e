"""Recognize a file that is not a text table, and say which formats are read."""

from __future__ import annotations

import re
from typing import Final

from fleetfed.shared.errors import ConfigError

USE_FUNCTION_REMEDY: Final = (
    "set data.function to a function (module:name) that reads it and returns (x, y). See docs/how-to/data.md"
)
DATA_REMEDY: Final = (
    "Use a CSV, JSON Lines, Parquet, .npz, .npy or IDX file, which only gzip may compress, or a directory of images or "
    "audio with a subdirectory for each class. Unzip an archive, and save a spreadsheet as CSV. "
    f"Otherwise, {USE_FUNCTION_REMEDY}"
)
_BINARY_PATTERN: Final = re.compile(r"[^\n]*?[\0-\x08\x0e-\x1a\x1c-\x1f]|[^,;\t|]{0,200}?[\0-\x08\x0e-\x1a]")
_DOCUMENT_PATTERN: Final = re.compile(r'\s*(\{\s*"|\[\s*([\[{"]|[-\d.]+\s*,)|<[?!]|<html)')


def unsupported_error(where: object, remedy: str) -> ConfigError:
    """Return the error for a file in any format that is not read."""
    return ConfigError(f"{where} is not in a supported format. {remedy}")


def check_is_table(where: object, start: str, remedy: str) -> None:
    """Raise `ConfigError` if a text with this start is binary data, or a JSON or XML document."""
    # A logger whose first write was lost continues after the zeros.
    text = start.lstrip("\0") or start
    if _BINARY_PATTERN.match(text):
        raise unsupported_error(where, f"{remedy}. UTF-16 text without a byte order mark needs the `encoding` setting")
    if _DOCUMENT_PATTERN.match(text):
        raise unsupported_error(where, remedy)
