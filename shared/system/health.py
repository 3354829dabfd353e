"""Health checks for containers, systemd and operators, based on each service's status file.

A running service touches its file every `HEARTBEAT_SECONDS` seconds from its event loop. So a stale file means that the
loop hangs or the service is down. The file's ``not_ready_reason`` explains why a running service cannot work.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from fleetfed.shared.clock import Milliseconds, format_time, unix_ms
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.system import console

HEARTBEAT_SECONDS: Final = 20.0
"""An idle service touches its status file this often."""
MIN_WRITE_INTERVAL_SECONDS: Final = 0.25
"""With this delay, a burst of changes causes only one write of the status file."""
STALE_STATUS_SECONDS: Final = 60.0
"""An older status file means that the process is dead or hangs."""
_MAX_RUNNING_STATUS_FILE_AGE_SECONDS: Final = 90.0
"""A file touched within this time shows a running service. Even a device touches its file every minute."""


def find_problem(status: Mapping[str, Any], *, now: Milliseconds, max_age_seconds: float = STALE_STATUS_SECONDS) -> str:
    """Return one line that describes the problem, or an empty string for a healthy service.

    Args:
        status: as read from the file.
        now: unix milliseconds.
        max_age_seconds: an older status is stale.
    """
    staleness = find_staleness(status, now=now, max_age_seconds=max_age_seconds)
    return staleness or str(status.get("not_ready_reason", "")) or find_dead_process(status)


def find_staleness(status: Mapping[str, Any], *, now: Milliseconds, max_age_seconds: float) -> str:
    """Return a message if the service has stopped touching its status file. The arguments are as for `find_problem`."""
    updated = status.get("updated")
    if not isinstance(updated, int):
        return "the status file has no timestamp"
    age = (now - updated) / 1000
    # A clock that was set back does not make a service unhealthy.
    if age > max_age_seconds:
        return (
            f"the status is {age:.0f} s old, but the limit is {max_age_seconds:.0f} s: "
            "the service is not running or is stuck"
        )
    return ""


def pid_namespace() -> str:
    """Return the name of this process's PID namespace; empty if the system has none."""
    try:
        return os.readlink("/proc/self/ns/pid")
    except OSError:
        return ""


def find_dead_process(status: Mapping[str, Any]) -> str:
    """Return a message if the process has died. The age of a device's status would show that only much later."""
    if status.get("state") == "stopped":
        return ""
    pid = status.get("pid")
    # A PID is meaningless outside its PID namespace, such as in another container.
    if not isinstance(pid, int) or status.get("pid_namespace") != pid_namespace():
        return ""
    try:
        os.kill(pid, 0)
    except (ProcessLookupError, OverflowError):
        return f"it is not running: process {pid} has ended. See its log"
    except PermissionError:
        # The process runs under another account.
        pass
    return ""


def touch(path: Path) -> None:
    """Show that a service runs without rewriting its status file, which would wear out flash memory.

    Raises:
        OSError: the file is missing or not writable.
    """
    # Readers compare the time with this machine's clock, so pass it explicitly. A network file system would use its
    # server's clock.
    os.utime(path, (unix_ms() / 1000,) * 2)


def read(path: Path) -> dict[str, Any]:
    """Read a status file. ``updated`` is the time when it was last written or touched.

    Raises:
        ConfigError: the file does not exist yet, or belongs to another user.
        StorageError: the file is corrupt.
    """
    try:
        table = json.loads(path.read_text())
        touched = path.stat().st_mtime_ns // 1_000_000
    except PermissionError as error:
        raise ConfigError(f"{path}: {error.strerror}. Run this command as the service's user") from error
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}; the service creates this file when it starts") from error
    except ValueError as error:
        raise StorageError(
            f"{path} is corrupt: {error}; the service will rewrite this file once it is running"
        ) from error
    if not isinstance(table, dict):
        raise StorageError(f"{path} is not a status file")
    if isinstance(table.get("updated"), int):
        table["updated"] = max(table["updated"], touched)
    return table


def with_disk_problem(status: dict[str, Any], path: Path) -> dict[str, Any]:
    """Add a full or read-only disk to a status. A running service cannot write that problem to its file."""
    # Imported late, because it loads SQLite.
    from fleetfed.shared.system.fatal import find_disk_problem

    problem = find_disk_problem(path.parent)
    if not problem:
        return status
    is_fresh = unix_ms() / 1000 - path.stat().st_mtime < _MAX_RUNNING_STATUS_FILE_AGE_SECONDS
    is_running = is_fresh and status.get("state") != "stopped" and not find_dead_process(status)
    if is_running and os.statvfs(path).f_flag & os.ST_RDONLY:
        # Only this reader's mount is read-only.
        return status
    reasons = filter(None, (problem, status.get("not_ready_reason")))
    return status | {"not_ready_reason": ". Its last report: ".join(reasons), "updated": unix_ms()}


def lines(status: Mapping[str, Any]) -> list[str]:
    """Format a status for people, one line per entry."""
    width = max(map(len, status), default=0)
    return [f"{name:<{width}}  {_format_value(name, status[name]) or 'none'}" for name in sorted(status)]


def _format_value(name: str, value: Any) -> str:
    if name == "updated" and isinstance(value, int):
        return format_time(value)
    if name == "trust" and value:
        validity = "EXPIRED since" if value.get("stale") else "valid until"
        return "; ".join(
            [
                f"policy {value.get('policy')}, {validity} {format_time(value.get('expires', 0))}",
                *value.get("warnings", ()),
            ]
        )
    if isinstance(value, dict):
        return ", ".join(f"{key} {item}" for key, item in value.items() if item not in ("", []))
    return "; ".join(map(str, value)) if isinstance(value, list) else str(value)


def report(
    read: Callable[[], Mapping[str, Any]], *, now: Milliseconds, max_age_seconds: float = STALE_STATUS_SECONDS
) -> int:
    """Print the problem in one line, for ``status --healthy``. Return the exit code, 0 for a healthy service.

    Args:
        read: reads the status file.
        now: unix milliseconds.
        max_age_seconds: an older status is stale.
    """
    try:
        problem = find_problem(read(), now=now, max_age_seconds=max_age_seconds)
    except (ConfigError, StorageError) as error:
        problem = str(error)
    if problem:
        console.print_lines(f"not healthy: {problem}")
    return 1 if problem else 0
