"""Track the format of a state directory, so that files from another version are not mistaken for corrupt ones."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import StorageError
from fleetfed.shared.system.files import add_checksum, strip_checksum, write_atomic
from fleetfed.shared.version import FORMAT_VERSION, VERSION, format_mismatch_message

_log = logging.getLogger(__name__)

FORMAT_MARKER_FILE: Final = "format"
"""Name of the file with the format's number and the version that wrote it. Its own layout never changes."""


def check_format(directory: Path, *, replaceable: Collection[str] | None) -> None:
    """Check the format of a locked state directory, and mark the directory as this version's.

    Args:
        directory: the state directory.
        replaceable: patterns of the files to delete if the format differs, because the fleet sends their content again.
            None for a service that cannot start without its files.

    Raises:
        StorageError: the format differs, and ``replaceable`` is None.
    """
    marker = _read_marker(directory / FORMAT_MARKER_FILE)
    stored_format, version = marker or (FORMAT_VERSION, VERSION)
    if stored_format != FORMAT_VERSION:
        problem = format_mismatch_message(
            f"the state directory {directory}, written by FleetFed {version},", stored_format
        )
        if replaceable is None:
            raise StorageError(f"{problem}. Run FleetFed {version}, or follow docs/how-to/upgrade.md")
        paths = [path for pattern in replaceable for path in directory.glob(pattern)]
        _log.warning("%s. Discarded: %s", problem, ", ".join(path.name for path in paths) or "nothing")
        for path in paths:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    if marker != (FORMAT_VERSION, VERSION):
        write_atomic(directory / FORMAT_MARKER_FILE, add_checksum(f"{FORMAT_VERSION} {VERSION}\n".encode()), mode=0o600)


def _read_marker(path: Path) -> tuple[int, str] | None:
    try:
        content = strip_checksum(path.read_bytes())
    except FileNotFoundError:
        return None
    if content is None:
        _log.warning("rewriting %s because it is corrupt", path)
        return None
    number, version = content.decode().split()
    return int(number), version


def task_directory(state: Path, task: str) -> Path:
    """Return the state directory of a task. The default task uses ``state`` itself."""
    return state / "tasks" / task if task else state


def member_directory(state: Path, task: str) -> Path:
    """Undo `task_directory`. All tasks share the trust metadata and revocations there, so none accepts older ones."""
    return state.parents[1] if task else state


def make_task_directory(directory: Path) -> None:
    """Create a named task's state directory. Applications may traverse its parent to reach the task's release."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    directory.parent.chmod(0o711)
