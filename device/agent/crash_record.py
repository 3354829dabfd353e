"""Detect a crash loop. Otherwise each restarted process would report that the device is ready.

A run is recorded as a crash when it begins, and a clean stop deletes the record. So being killed by a signal also
counts as a crash. The record is ignored after a reboot or a change of FleetFed version. A power cut therefore does not
count, and a rolled-back version does not inherit earlier crashes.
"""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

from fleetfed.shared.clock import steady_ms
from fleetfed.shared.errors import NotReadyError, UnreadableStateError
from fleetfed.shared.system.fatal import disk_remedy
from fleetfed.shared.system.files import write_unsynced
from fleetfed.shared.version import VERSION

_log = logging.getLogger(__name__)

STABLE_UPTIME_MS: Final = 60_000
"""After a crash loop, a process reports ready again after this uptime, unless it is training. It cannot wait for a
successful round, because rounds may not open without this device.

Each further error in a row makes this four times as long, up to `CRASH_RESET_UPTIME_MS`.
"""
CRASH_RESET_UPTIME_MS: Final = 3_600_000
"""After this time, earlier crashes no longer count toward a crash loop."""
_MIN_ERRORS_FOR_CRASH_LOOP: Final = 2
_MIN_KILLS_FOR_CRASH_LOOP: Final = 3
"""A crash loop needs more consecutive crashes if a signal caused the last one, because a person may have sent it."""
_MAX_CAUSE_CHARACTERS: Final = 300
_BOOT_ID_FILE: Final = Path("/proc/sys/kernel/random/boot_id")


class CrashRecord:
    """A context manager around one run of a device. The caller holds the lock on the state directory.

    Args:
        state: The device's state directory.
        tasks: The names of the device's tasks.
        steady: A monotonic clock, in milliseconds.

    Attributes:
        problem: Describes the crash loop; empty if there is none.
    """

    def __init__(self, state: Path, tasks: Iterable[str], steady: Callable[[], int] = steady_ms) -> None:
        self._path = state / "crashes.json"
        self._steady = steady
        self._began_ms = steady()
        self._lock = threading.Lock()
        self._unstable_tasks = set(tasks)
        self._unproven_tasks = set(self._unstable_tasks)
        self._origin = f"{VERSION} {Path(__file__).parent}"
        with suppress(OSError):
            self._origin += f" {_BOOT_ID_FILE.read_text().strip()}"
        self._count, cause = self._read()
        further_errors = self._count - _MIN_ERRORS_FOR_CRASH_LOOP if cause else 0
        self._stable_uptime_ms = min(STABLE_UPTIME_MS * 4 ** max(further_errors, 0), CRASH_RESET_UPTIME_MS)
        self.problem = ""
        if self._count >= (_MIN_ERRORS_FOR_CRASH_LOOP if cause else _MIN_KILLS_FOR_CRASH_LOOP):
            cause = cause or "it was killed, for example for lack of memory"
            self.problem = f"the device has crashed {self._count} times in a row: {cause}. See its log"

    def __enter__(self) -> Self:
        self._write()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        # An outage, an unreadable file and a failed disk are reported elsewhere, so they do not count as crashes.
        is_reported = isinstance(error, NotReadyError | UnreadableStateError)
        if error is None or is_reported or disk_remedy(error, self._path.parent):
            with suppress(OSError):
                self._path.unlink()
        else:
            self._write(f"{type(error).__name__}: {error}"[:_MAX_CAUSE_CHARACTERS])

    def on_idle(self, task: str, *, has_contributed: bool) -> None:
        """Record that a task is not training, and whether an update of this run was accepted."""
        uptime_ms = self._steady() - self._began_ms
        with self._lock:
            if has_contributed or uptime_ms >= self._stable_uptime_ms:
                self._unstable_tasks.discard(task)
            if has_contributed or uptime_ms >= CRASH_RESET_UPTIME_MS:
                self._unproven_tasks.discard(task)
            if not self._unstable_tasks:
                self.problem = ""
            if self._count and not self._unproven_tasks:
                self._count = 0
                self._write()

    def _read(self) -> tuple[int, str]:
        # The file is written without fsync, so it may be corrupt after a power cut.
        with suppress(OSError, ValueError, KeyError, TypeError):
            record = json.loads(self._path.read_bytes())
            if record["origin"] == self._origin:
                return int(record["count"]), str(record["cause"])
        return 0, ""

    def _write(self, cause: str = "") -> None:
        record = {"origin": self._origin, "count": self._count + 1, "cause": cause}
        try:
            write_unsynced(self._path, json.dumps(record).encode())
        except OSError as error:
            _log.warning("cannot write %s, so a crash loop would not be reported: %s", self._path, error)
