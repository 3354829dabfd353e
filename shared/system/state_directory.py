"""Track the format of a state directory, so that files from another version are not mistaken for corrupt ones."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import UnknownFormatError
from fleetfed.shared.system.files import add_checksum, strip_checksum, write_atomic
from fleetfed.shared.version import FORMAT_VERSION, VERSION, format_mismatch_message

_log = logging.getLogger(__name__)

FORMAT_MARKER_FILE: Final = "format"
"""Name of the file with the format's number and the version that wrote it. Its own layout never changes."""
_STATE_FORMAT_VERSION: Final = 4
"""The format of the coordinator's and the hub's directories. Raising it needs a migration."""


def check_format(directory: Path, *, replaceable: Collection[str] | None) -> None:
    """Check the format of a locked state directory, and mark the directory as this version's.

    Args:
        directory: the state directory.
        replaceable: patterns of the files that hold messages. Such a directory has the messages' format. If that
            differs, they are deleted, because the fleet sends their content again. None for a service that cannot
            start without its files.

    Raises:
        UnknownFormatError: the format differs, and ``replaceable`` is None.
    """
    own_format = FORMAT_VERSION if replaceable else _STATE_FORMAT_VERSION
    marker = _read_marker(directory / FORMAT_MARKER_FILE)
    if replaceable is None:
        reject_unknown_format(directory)
    elif marker and marker[0] != own_format:
        paths = [path for pattern in replaceable for path in directory.glob(pattern)]
        names = ", ".join(path.name for path in paths) or "nothing"
        _log.warning("%s. Discarded: %s", _describe_mismatch(directory, marker, own_format), names)
        for path in paths:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    if marker != (own_format, VERSION):
        write_atomic(directory / FORMAT_MARKER_FILE, add_checksum(f"{own_format} {VERSION}\n".encode()), mode=0o600)


def reject_unknown_format(directory: Path) -> None:
    """Raise `UnknownFormatError` if a directory without replaceable files has another format. Change nothing."""
    marker = _read_marker(directory / FORMAT_MARKER_FILE)
    if marker and marker[0] != _STATE_FORMAT_VERSION:
        problem = _describe_mismatch(directory, marker, _STATE_FORMAT_VERSION)
        raise UnknownFormatError(f"{problem}. Run FleetFed {marker[1]}, or follow docs/how-to/upgrade.md")


def inherit_format(directory: Path, parent: Path) -> None:
    """Give a new task's state directory the format of its member's directory."""
    marker = directory / FORMAT_MARKER_FILE
    if not marker.exists() and (parent / FORMAT_MARKER_FILE).exists():
        write_atomic(marker, (parent / FORMAT_MARKER_FILE).read_bytes(), mode=0o600)


def _describe_mismatch(directory: Path, marker: tuple[int, str], own_format: int) -> str:
    stored_format, version = marker
    subject = f"the state directory {directory}, written by FleetFed {version},"
    return format_mismatch_message(subject, stored_format, own_format)


def _read_marker(path: Path) -> tuple[int, str] | None:
    try:
        content = strip_checksum(path.read_bytes())
    except FileNotFoundError:
        return None
    if content is None:
        _log.warning("ignoring %s because it is corrupt", path)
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
