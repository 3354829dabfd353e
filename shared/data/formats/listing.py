"""List a directory of data, without what operating systems, file servers and FleetFed itself leave in it."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from fleetfed.shared.system import progress

RESULTS_MARKER: Final = ".fleetfed-results"
"""A directory with this file holds a command's results."""
FLEET_MARKER: Final = ".fleetfed-demo"
"""A directory with this file holds a local fleet."""
_STRAY_PREFIXES: Final = (".", "~$")
"""Applications keep unlabeled inputs in ``.inbox/``; see docs/how-to/labels.md. Office names its lock files ``~$…``."""
_STRAY_NAMES: Final = frozenset({
    "lost+found", "__MACOSX", "Thumbs.db", "desktop.ini", "$RECYCLE.BIN", "System Volume Information",
    "@eaDir", "#recycle", "#snapshot", "@Recycle", "@Recently-Snapshot",
})  # fmt: skip

Entry = tuple[Path, int, int]
"""A file's relative path, size and modification time."""


def children(directory: Path) -> list[Path]:
    """Return the files and subdirectories that may hold data, sorted by name.

    Raises:
        OSError: The directory cannot be read.
    """
    return [directory / entry.name for entry in _children(directory)]


def peek(path: Path) -> list[Path]:
    """Like `children`, for finding out what kind of source a path is. A file or an unreadable directory has none."""
    try:
        return children(path)
    except OSError:
        return []


def files(directory: Path) -> Iterator[Entry]:
    """Yield each file that may hold data, at any depth and in a fixed order.

    Each directory is entered once. Links to directories come last, so a directory keeps its real name.

    Raises:
        OSError: A directory cannot be read.
    """
    entered: set[Path] = set()
    pending = deque([directory])
    while pending:
        parent = pending.popleft()
        real_parent = Path(os.path.realpath(parent))
        if real_parent in entered:
            continue
        entered.add(real_parent)
        relative_parent = parent.relative_to(directory)
        subdirectories = []
        for entry in _children(parent):
            # An application may delete old files at any time.
            with suppress(FileNotFoundError):
                if entry.is_file():
                    status = entry.stat()
                    yield relative_parent / entry.name, status.st_size, status.st_mtime_ns
                elif entry.is_symlink():
                    pending.append(parent / entry.name)
                else:
                    subdirectories.append(parent / entry.name)
        pending.extendleft(reversed(subdirectories))


def _children(directory: Path) -> Iterator[os.DirEntry[str]]:
    with os.scandir(directory) as scan:
        entries = sorted(scan, key=lambda entry: entry.name)
    for entry in entries:
        progress.advance()
        if entry.name.startswith(_STRAY_PREFIXES) or entry.name in _STRAY_NAMES:
            continue
        if entry.is_symlink() and not os.path.exists(entry):
            continue
        if entry.is_file() or (entry.is_dir() and not _is_stray_directory(directory / entry.name)):
            yield entry


def _is_stray_directory(path: Path) -> bool:
    """Return whether a directory holds FleetFed's results, or is a link back to a directory above it."""
    if path.is_symlink() and path.parent.resolve().is_relative_to(path.resolve()):
        return True
    return any(os.path.exists(path / marker) for marker in (RESULTS_MARKER, FLEET_MARKER))
