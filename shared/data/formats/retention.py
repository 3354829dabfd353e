"""The clock by which a store erases its rows. A board may boot with a wrong clock, and erasing is permanent.

A store trusts a jump of the clock once the clock has advanced by another hour. Downtime also looks like a jump. The
store remembers an unconfirmed jump, so a later boot can confirm it on a board that runs for only minutes at a time. All
times are Unix seconds.
"""

# No SQL injection is possible: the table and column names are constants of the stores.
# ruff: noqa: S608

from __future__ import annotations

import sqlite3
from dataclasses import astuple, dataclass, replace
from typing import Final

EARLIEST_VALID_UNIX_SECONDS: Final = 1e9
"""A clock that shows an earlier time was never set."""
_CLOCK_JUMP_CONFIRMATION_SECONDS: Final = 3600.0
_MIN_CLOCK_JUMP_SECONDS: Final = 7200.0
"""A smaller step of the clock is trusted immediately."""

CLOCK_SCHEMA_SQL: Final = """
CREATE TABLE clock (
    id INTEGER PRIMARY KEY, believed REAL NOT NULL, highest REAL NOT NULL, ahead REAL, behind REAL, last_dated INTEGER
);
"""
"""One row with a `RetentionClock`. While the clock is behind, the rows after the id ``last_dated`` have wrong times."""


@dataclass(frozen=True, slots=True)
class RetentionClock:
    """What a store knows about the time.

    Attributes:
        believed: The time up to which rows may expire.
        highest: The latest time that was ever trusted.
        ahead, behind: The time just after an unconfirmed jump in that direction, or None.
    """

    believed: float
    highest: float
    ahead: float | None = None
    behind: float | None = None

    def after(self, now: float) -> RetentionClock:
        """Return the state after the system clock has shown this time."""
        if now <= self.believed - _MIN_CLOCK_JUMP_SECONDS:
            return self._after_backward_jump(now)
        if now <= self.believed:
            return replace(self, behind=None)
        if now < self.believed + _MIN_CLOCK_JUMP_SECONDS:
            return self._trust(now)
        if self.ahead is None or now < self.ahead:
            return replace(self, ahead=now, behind=None)
        if now >= self.ahead + _CLOCK_JUMP_CONFIRMATION_SECONDS:
            return self._trust(self.ahead).after(now)
        return replace(self, behind=None)

    def _after_backward_jump(self, now: float) -> RetentionClock:
        # `ahead` stays, because a board without a battery starts every boot in the past.
        if self.behind is None or now < self.behind or self.behind < EARLIEST_VALID_UNIX_SECONDS <= now:
            return replace(self, behind=now)
        if now >= max(self.behind + _CLOCK_JUMP_CONFIRMATION_SECONDS, EARLIEST_VALID_UNIX_SECONDS):
            return self._trust(self.behind).after(now)
        return self

    def _trust(self, time: float) -> RetentionClock:
        return RetentionClock(time, max(self.highest, time))

    @property
    def jumps(self) -> tuple[float | None, float | None]:
        """The unconfirmed jumps. Store the clock whenever they change."""
        return self.ahead, self.behind

    def cutoff(self, keep_seconds: float, now: float) -> float:
        """Return the time before which rows may be erased."""
        return min(self.believed, now) - keep_seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class DatedRows:
    """A table with increasing ids, in a database with `CLOCK_SCHEMA_SQL`. All methods raise `sqlite3.Error`.

    Attributes:
        table: The table's name.
        time: The SQL expression for the time from which a row's age counts.
        correction: The column that takes a corrected time.
        clock: The table that holds the clock. Each dated table needs its own.
    """

    table: str
    time: str
    correction: str
    clock: str = "clock"

    def read_clock(self, db: sqlite3.Connection, now: float) -> RetentionClock:
        """Return the stored clock. A store without one trusts the time of its last row."""
        stored = db.execute(f"SELECT believed, highest, ahead, behind FROM {self.clock}").fetchone()
        if stored is not None:
            return RetentionClock(*stored)
        last = db.execute(f"SELECT {self.time} FROM {self.table} ORDER BY id DESC LIMIT 1").fetchone()
        believed = max(last[0] if last else now, EARLIEST_VALID_UNIX_SECONDS)
        return RetentionClock(believed, believed)

    def write_clock(self, db: sqlite3.Connection, clock: RetentionClock, now: float) -> None:
        """Store the clock. If it is behind, call this before adding rows, and again afterwards.

        Rows written while the clock was behind would look expired. So their age counts from when it was corrected.
        """
        (last_dated,) = db.execute(f"SELECT max(last_dated) FROM {self.clock}").fetchone()
        if clock.behind is not None and last_dated is None:
            (last_dated,) = db.execute(f"SELECT coalesce(max(id), 0) FROM {self.table}").fetchone()
        if clock.behind is None and last_dated is not None:
            db.execute(f"UPDATE {self.table} SET {self.correction} = ? WHERE id > ?", (now, last_dated))
            last_dated = None
        db.execute(
            f"REPLACE INTO {self.clock} (id, believed, highest, ahead, behind, last_dated) VALUES (1, ?, ?, ?, ?, ?)",
            (*astuple(clock), last_dated),
        )

    def erase_expired(self, db: sqlite3.Connection, clock: RetentionClock, keep_seconds: float, now: float) -> None:
        """Delete the rows that are older than ``keep_seconds``."""
        cutoff = clock.cutoff(keep_seconds, now)
        if clock.behind is None:
            # A row written while the clock was ahead has expired if any later row has.
            future = max(clock.highest, now) + _MIN_CLOCK_JUMP_SECONDS
            last_expired = f"SELECT max(+id) FROM {self.table} WHERE {self.time} < ?"
            db.execute(f"DELETE FROM {self.table} WHERE {self.time} > ? AND id < ({last_expired})", (future, cutoff))
        db.execute(f"DELETE FROM {self.table} WHERE {self.time} < ?", (cutoff,))
