"""Find the files that other local users can read."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path


def readable_by_others(directory: Path) -> Iterator[Path]:
    """Yield the files that the group or everybody can read, once they may enter ``directory``."""
    for path in directory.iterdir():
        mode = path.lstat().st_mode
        if path.is_symlink():
            continue
        if path.is_dir() and mode & 0o011:
            yield from readable_by_others(path)
        elif path.is_file() and mode & 0o044:
            yield path
