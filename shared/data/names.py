"""Compare and list the names of classes, columns and other things that people write in several ways."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Sequence


def name_key(name: str) -> str:
    """Return a text that is equal for names that differ only in case, outer spaces or Unicode form.

    For example, macOS decomposes the accents in file names, and spreadsheets keep no-break spaces.
    """
    # Case folding can leave a text that is not normalized.
    return unicodedata.normalize("NFKC", unicodedata.normalize("NFKC", name).casefold()).strip()


def find_name(name: str, names: Iterable[str]) -> list[int]:
    """Return the indices of the names that equal ``name``."""
    key = name_key(name)
    return [index for index, candidate in enumerate(names) if name_key(candidate) == key]


def distinct_names(names: Iterable[str]) -> list[str]:
    """Return the first spelling of each name, with composed accents and without outer spaces."""
    spellings: dict[str, str] = {}
    for name in names:
        spellings.setdefault(name_key(name), unicodedata.normalize("NFC", name).strip())
    return list(spellings.values())


def first_names(names: Sequence[str]) -> str:
    """Return the first few names, for a message."""
    shown = ", ".join(repr(name[:40]) for name in names[:6])
    return shown if len(names) <= 6 else f"{shown} and {len(names) - 6} more"
