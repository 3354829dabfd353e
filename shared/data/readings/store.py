"""The readings that a device has received, in an SQLite file that only its account can read.

The file holds readings and not windows, so a new model may change window, horizon and period. Each write appends one
packed row per channel, which touches few pages of the flash.

When the readings of a labeled fault expire or must make room, they move to the table ``fault_readings``. So do
those of a recent alarm that must make room. In ``readings``, they would skew the sample that calibrates a detector.
"""

from __future__ import annotations

import logging
import secrets
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.shared.data.formats.retention import CLOCK_SCHEMA_SQL, DatedRows, RetentionClock
from fleetfed.shared.data.readings.faults import (
    ALARM_KEPT_SECONDS,
    alarm_spans,
    distance_from_onset,
    is_kept,
    is_labeled_normal,
    kept_spans,
    overlaps_spans,
)
from fleetfed.shared.data.readings.recording import (
    ALARM_LABEL,
    OPEN_END_UNIX_SECONDS,
    READING_DTYPE,
    Recording,
    Stretch,
)
from fleetfed.shared.data.readings.thinning import drop_priority
from fleetfed.shared.errors import CorruptStateError, DataError, DataProblem, StorageError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.system import salvage
from fleetfed.shared.system.database import (
    WrongSchemaError,
    check_integrity,
    open_database,
    storage_errors,
    transaction,
)
from fleetfed.shared.system.fatal import find_disk_problem

_log = logging.getLogger(__name__)

SCHEMA_VERSION: Final = 1
SCHEMA_SQL: Final = f"""
CREATE TABLE readings (
    id INTEGER PRIMARY KEY, machine TEXT NOT NULL, channel TEXT NOT NULL, unit TEXT NOT NULL,
    earliest REAL NOT NULL, latest REAL NOT NULL, packed BLOB NOT NULL, corrected REAL
);
CREATE TABLE fault_readings (
    id INTEGER PRIMARY KEY, machine TEXT NOT NULL, channel TEXT NOT NULL, unit TEXT NOT NULL,
    earliest REAL NOT NULL, latest REAL NOT NULL, packed BLOB NOT NULL, period REAL NOT NULL
);
CREATE TABLE stretches (
    id INTEGER PRIMARY KEY, machine TEXT NOT NULL, since REAL NOT NULL, until REAL NOT NULL, label TEXT NOT NULL
);
CREATE TABLE machines (name TEXT PRIMARY KEY, state BLOB NOT NULL, serial INTEGER);
CREATE INDEX fault_times ON fault_readings (machine, latest, earliest);
{CLOCK_SCHEMA_SQL}"""
_DATED_READINGS: Final = DatedRows(table="readings", time="coalesce(corrected, latest)", correction="corrected")
_ADD_LOST_MACHINES_SQL: Final = """
INSERT OR IGNORE INTO machines (name, state, serial) SELECT machine, x'', 0 FROM readings
"""
_SHORTEST_HISTORY_SQL: Final = """
SELECT max(seconds), max(span) FROM (
    SELECT machine, sum(latest - earliest + :period) AS seconds, max(latest) - min(earliest) + :period AS span
    FROM readings GROUP BY machine, channel
) GROUP BY machine ORDER BY 1 LIMIT 1
"""
_LARGEST_MACHINE_SQL: Final = """
SELECT machine, sum(bytes) FROM (
    SELECT machine, length(packed) AS bytes FROM readings UNION ALL SELECT machine, length(packed) FROM fault_readings
) GROUP BY machine ORDER BY sum(bytes) DESC LIMIT 1
"""
_ERASE_UNUSED_STRETCHES_SQL: Final = """
DELETE FROM stretches
WHERE (until <= (SELECT coalesce(min(earliest), ?) FROM readings) OR machine NOT IN (SELECT name FROM machines))
AND NOT EXISTS (SELECT 1 FROM fault_readings WHERE machine = stretches.machine AND earliest < until AND latest >= since)
"""
_ROWS_PER_DROPPED_ROW: Final = 20
"""A full store drops one in this many of a machine's rows at a time."""
_MAX_FAULT_SHARE: Final = 0.5
_MAX_ALARM_SHARE: Final = 0.25
"""Labeled faults and alarms have separate shares of a machine's space, so that neither displaces the other."""
_FAULT_ROW_DTYPE: Final = np.dtype([("id", "<i8"), ("earliest", "<f8"), ("latest", "<f8"), ("bytes", "<i8")])


@dataclass(slots=True)
class Changes:
    """What to store about one machine.

    Attributes:
        readings: new readings, as in `Recording`.
        stretches: new labels and alarms. An alarm replaces a stored one that begins at the same time.
        state: the state needed to continue the machine's results after a restart.
        serial: as in `Recording`. It is stored once.
    """

    readings: dict[str, Array] = field(default_factory=dict)
    stretches: list[Stretch] = field(default_factory=list)
    state: bytes = b""
    serial: int = 0


class ReadingStore:
    """Writes the file, for one process at a time. A corrupt file is rebuilt from its readable rows.

    A file that cannot be written is opened for reading. Each write then tries again to open it.

    Args:
        path: the file.
        units: the unit of each channel.
        max_bytes: the size beyond which old readings are thinned.

    Attributes:
        period: the seconds between stored readings. It determines how much is kept before a fault.

    Raises:
        StorageError: the file cannot be used. All methods raise this.
    """

    def __init__(self, path: Path, units: Mapping[str, str], *, max_bytes: int) -> None:
        self._path = path
        self._units = units
        self._max_bytes = max_bytes
        self.period = 1.0
        self._connect()

    def _connect(self) -> None:
        self._write_problem = ""
        try:
            self._db = self._open_or_rebuild()
        except (StorageError, sqlite3.Error, OSError) as error:
            self._write_problem = find_disk_problem(self._path.parent) or str(error)
            self._db = _open_unwritable(self._path)

    def _require_writable(self) -> None:
        if self._write_problem and not find_disk_problem(self._path.parent):
            self._db.close()
            self._connect()
        if self._write_problem:
            raise StorageError(self._write_problem)

    def _open_or_rebuild(self) -> sqlite3.Connection:
        salvage.finish_rebuild(self._path)
        try:
            return self._open()
        except WrongSchemaError:
            raise
        except CorruptStateError as error:
            _log.error("some stored readings or labels are lost, and the device keeps the readable ones: %s", error)
        salvage.rebuild(self._path, SCHEMA_SQL, _ADD_LOST_MACHINES_SQL)
        return self._open()

    def _open(self) -> sqlite3.Connection:
        pragmas = ("secure_delete = ON", "cache_size = 64", "journal_size_limit = 4194304")
        return open_database(self._path, schema=SCHEMA_SQL, version=SCHEMA_VERSION, pragmas=pragmas)

    def close(self) -> None:
        """Close the file."""
        self._db.close()

    def machines(self) -> dict[str, bytes]:
        """Return the `Changes.state` of each machine."""
        with storage_errors(self._path):
            return dict(self._db.execute("SELECT name, state FROM machines"))

    def serial(self, machine: str) -> int:
        """Return a machine's `Recording.serial`, or a new one if it is not stored."""
        with storage_errors(self._path):
            stored = _serial(self._db, machine)
        return secrets.randbits(48) if stored is None else stored

    def shortest_history(self) -> tuple[float, float]:
        """For the machine with the shortest history, return the seconds recorded, and the span including gaps."""
        with storage_errors(self._path):
            seconds, span = self._db.execute(_SHORTEST_HISTORY_SQL, {"period": self.period}).fetchone() or (0.0, 0.0)
        return min(seconds, span), span

    def count_labels(self, machine: str, since: float = 0.0) -> int:
        """Return the number of a machine's labels that end after a Unix time."""
        query = "SELECT count(*) FROM stretches WHERE machine = ? AND label != ? AND until > ?"
        with storage_errors(self._path):
            return int(self._db.execute(query, (machine, ALARM_LABEL, since)).fetchone()[0])

    def open_alarm(self, machine: str) -> float | None:
        """Return the Unix time at which a machine's open alarm began, or None."""
        query = "SELECT max(since) FROM stretches WHERE machine = ? AND label = ? AND until = ?"
        with storage_errors(self._path):
            since: float | None = self._db.execute(query, (machine, ALARM_LABEL, OPEN_END_UNIX_SECONDS)).fetchone()[0]
        return since

    def recent(self, machine: str, since: float) -> dict[str, Array]:
        """Return a machine's readings from a Unix time on, by channel."""
        with storage_errors(self._path):
            return _readings(self._db, machine, self._units, since)

    def around(self, machine: str, spans: Sequence[tuple[float, float]]) -> dict[str, Array]:
        """Return a machine's readings in some spans of Unix time, plus any others in the same database rows."""
        overlaps = " OR ".join(["(latest >= ? AND earliest <= ?)"] * len(spans))
        query = f"SELECT channel, unit, packed FROM readings WHERE machine = ? AND ({overlaps}) ORDER BY id"  # noqa: S608
        with storage_errors(self._path):
            return _join(self._db.execute(query, (machine, *chain(*spans))), self._units, 0.0)

    def write(self, changes: Mapping[str, Changes]) -> None:
        """Store the changes of all machines in one transaction, so that no reading is visible without its alarm."""
        self._require_writable()
        with storage_errors(self._path), transaction(self._db):
            for machine, machine_changes in changes.items():
                self._write(machine, machine_changes)
            while self._used_bytes() > self._max_bytes:
                # The machine with the most readings makes room, so that a flood from one displaces no other's data.
                largest = self._db.execute(_LARGEST_MACHINE_SQL).fetchone()
                if largest is None:
                    break
                self._make_room(*largest)

    def _make_room(self, machine: str, machine_bytes: int) -> None:
        faults = self._spans(machine)
        latest_row = "SELECT latest FROM readings WHERE machine = ? ORDER BY id DESC LIMIT 1"
        (now,) = self._db.execute(latest_row, (machine,)).fetchone() or (0.0,)
        alarms = alarm_spans(_stretches(self._db, machine), self.period, ended_after=now - ALARM_KEPT_SECONDS)
        query = "SELECT id, earliest, latest, length(packed) FROM fault_readings WHERE machine = ?"
        rows = np.array(self._db.execute(query, (machine,)).fetchall(), _FAULT_ROW_DTYPE)
        is_fault = overlaps_spans(rows["earliest"], rows["latest"], faults)
        if rows["bytes"][is_fault].sum() > _MAX_FAULT_SHARE * machine_bytes:
            self._drop_farthest(rows[is_fault], faults)
        elif rows["bytes"][~is_fault].sum() > _MAX_ALARM_SHARE * machine_bytes:
            self._drop_farthest(rows[~is_fault], alarms)
        else:
            self._thin(machine, np.concatenate([faults, alarms]))

    def _thin(self, machine: str, spans: Array) -> None:
        rows = self._db.execute("SELECT id, latest FROM readings WHERE machine = ? ORDER BY id", (machine,)).fetchall()
        older_half = rows[: len(rows) // 2 + 1]
        priorities = drop_priority(np.array([latest for _, latest in older_half]), self.period)
        for index in np.argsort(-priorities, kind="stable")[: len(rows) // _ROWS_PER_DROPPED_ROW + 1]:
            row_id, _ = older_half[index]
            self._keep_faults(row_id, spans, OPEN_END_UNIX_SECONDS)
            self._db.execute("DELETE FROM readings WHERE id = ?", (row_id,))

    def _drop_farthest(self, rows: Array, spans: Array) -> None:
        """Drop the kept rows that are farthest from an onset, so that a long span does not displace a short one."""
        farthest_first = np.argsort(-distance_from_onset((rows["earliest"] + rows["latest"]) / 2, spans))
        for row_id in rows["id"][farthest_first[: len(rows) // _ROWS_PER_DROPPED_ROW + 1]]:
            self._db.execute("DELETE FROM fault_readings WHERE id = ?", (int(row_id),))

    def _spans(self, machine: str) -> Array:
        # A model with a shorter period must not shorten what is already kept.
        query = "SELECT coalesce(max(period), 0) FROM fault_readings WHERE machine = ?"
        (earlier_period,) = self._db.execute(query, (machine,)).fetchone()
        return kept_spans(_stretches(self._db, machine), max(self.period, earlier_period))

    def _keep_faults(self, row_id: int, spans: Array, before: float) -> None:
        """Copy a row's readings to ``fault_readings`` if they are in the spans and before a Unix time."""
        (packed,) = self._db.execute("SELECT packed FROM readings WHERE id = ?", (row_id,)).fetchone()
        readings = _unpack(packed, 0.0)
        fault_readings = readings[is_kept(readings["time"], spans) & (readings["time"] < before)]
        if len(fault_readings):
            self._db.execute(
                "INSERT INTO fault_readings (machine, channel, unit, earliest, latest, packed, period) "
                "SELECT machine, channel, unit, ?, ?, ?, ? FROM readings WHERE id = ?",
                (*_pack(fault_readings), self.period, row_id),
            )

    def _write(self, machine: str, changes: Changes) -> None:
        for channel, readings in changes.readings.items():
            self._db.execute(
                "INSERT INTO readings (machine, channel, unit, earliest, latest, packed) VALUES (?, ?, ?, ?, ?, ?)",
                (machine, channel, self._units[channel], *_pack(readings)),
            )
        for stretch in changes.stretches:
            if stretch.label == ALARM_LABEL:
                delete_same_alarm = "DELETE FROM stretches WHERE machine = ? AND since = ? AND label = ?"
                self._db.execute(delete_same_alarm, (machine, stretch.since, ALARM_LABEL))
            insert = "INSERT INTO stretches (machine, since, until, label) VALUES (?, ?, ?, ?)"
            self._db.execute(insert, (machine, *stretch))
        upsert = (
            "INSERT INTO machines (name, state, serial) VALUES (?, ?, ?) ON CONFLICT (name) DO UPDATE SET state = ?"
        )
        self._db.execute(upsert, (machine, changes.state, changes.serial, changes.state))

    def _used_bytes(self) -> int:
        query = "SELECT (page_count - freelist_count) * page_size FROM "
        return int(self._db.execute(query + "pragma_page_count, pragma_freelist_count, pragma_page_size").fetchone()[0])

    def read_clock(self, now: float) -> RetentionClock:
        """Return the clock of the last `erase_expired`. ``now`` is the Unix time."""
        with storage_errors(self._path):
            return _DATED_READINGS.read_clock(self._db, now)

    def erase_expired(self, clock: RetentionClock, keep_seconds: float, now: float, *, keeps_faults: bool) -> None:
        """Store the clock, and erase expired readings and the machines that have neither readings nor an alarm.

        With ``keeps_faults``, labeled faults do not expire. They are kept even after their machine is erased.
        """
        self._require_writable()
        before = clock.cutoff(keep_seconds, now)
        with storage_errors(self._path):
            with transaction(self._db):
                _DATED_READINGS.write_clock(self._db, clock, now)
                changes_before = self._db.total_changes
                if keeps_faults:
                    self._keep_expiring_faults(before)
                alarms_after = clock.cutoff(ALARM_KEPT_SECONDS, now)
                self._erase_faults(0.0 if keeps_faults else before, alarms_after, (before, now + keep_seconds))
                _DATED_READINGS.erase_expired(self._db, clock, keep_seconds, now)
                partly_old = "SELECT id FROM readings WHERE earliest < ? AND corrected IS NULL"
                for (row_id,) in self._db.execute(partly_old, (before,)).fetchall():
                    self._shorten(row_id, before)
                self._db.execute(
                    "DELETE FROM machines WHERE name NOT IN "
                    "(SELECT machine FROM readings UNION SELECT machine FROM stretches WHERE until = ?)",
                    (OPEN_END_UNIX_SECONDS,),
                )
                self._db.execute(_ERASE_UNUSED_STRETCHES_SQL, (before,))
            if self._db.total_changes != changes_before:
                # Truncate the write-ahead log, which still holds the erased readings.
                self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def _keep_expiring_faults(self, before: float) -> None:
        query = "SELECT id, machine, corrected FROM readings WHERE coalesce(corrected, earliest) < ? ORDER BY id"
        spans_of = cache(self._spans)
        for row_id, machine, corrected in self._db.execute(query, (before,)).fetchall():
            # A row with a corrected time expires as a whole.
            self._keep_faults(row_id, spans_of(machine), before if corrected is None else OPEN_END_UNIX_SECONDS)

    def _erase_faults(self, before: float, alarms_after: float, alarm_times: tuple[float, float]) -> None:
        """Erase the kept readings that are too old, or whose fault a later label has overridden.

        Args:
            before: the Unix time before which all are erased.
            alarms_after: an alarm keeps its readings if it has ended after this Unix time.
            alarm_times: the range of Unix times outside which even an open alarm keeps nothing.
        """

        @cache
        def spans_of(machine: str) -> Array:
            alarms = alarm_spans(_stretches(self._db, machine), self.period, ended_after=alarms_after)
            for edge in ("since", "before"):
                alarms[edge] = alarms[edge].clip(*alarm_times)
            return np.concatenate([self._spans(machine), alarms])

        for row_id, machine in self._db.execute("SELECT id, machine FROM fault_readings").fetchall():
            (packed,) = self._db.execute("SELECT packed FROM fault_readings WHERE id = ?", (row_id,)).fetchone()
            readings = _unpack(packed, before)
            retained = readings[is_kept(readings["time"], spans_of(machine))]
            if not len(retained):
                self._db.execute("DELETE FROM fault_readings WHERE id = ?", (row_id,))
            elif retained.nbytes < len(packed):
                update = "UPDATE fault_readings SET earliest = ?, latest = ?, packed = ? WHERE id = ?"
                self._db.execute(update, (*_pack(retained), row_id))

    def remove(self, machine: str) -> bool:
        """Erase one machine, and return whether anything was stored about it."""
        self._require_writable()
        changes_before = self._db.total_changes
        with storage_errors(self._path):
            with transaction(self._db):
                self._db.execute("DELETE FROM fault_readings WHERE machine = ?", (machine,))
                self._db.execute("DELETE FROM readings WHERE machine = ?", (machine,))
                self._db.execute("DELETE FROM stretches WHERE machine = ?", (machine,))
                self._db.execute("DELETE FROM machines WHERE name = ?", (machine,))
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        return self._db.total_changes != changes_before

    def _shorten(self, row_id: int, before: float) -> None:
        (packed,) = self._db.execute("SELECT packed FROM readings WHERE id = ?", (row_id,)).fetchone()
        retained = _unpack(packed, before).tobytes()
        self._db.execute("UPDATE readings SET earliest = ?, packed = ? WHERE id = ?", (before, retained, row_id))


def _open_unwritable(path: Path) -> sqlite3.Connection:
    """Open a store for reading. If that fails, salvage its machines and stretches into an in-memory database."""
    with suppress(StorageError, sqlite3.Error, OSError, UnicodeDecodeError), ExitStack() as opened:
        db = opened.enter_context(closing(salvage.open_read_only(path)))
        check_integrity(db, path)
        if db.execute("PRAGMA user_version").fetchone() == (SCHEMA_VERSION,):
            opened.pop_all()
            return db
    db = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
    db.executescript(SCHEMA_SQL)
    with suppress(sqlite3.Error, OSError):
        salvage.copy_readable_rows(path, db, ("machines", "stretches"))
    return db


@contextmanager
def _snapshot(path: Path) -> Iterator[sqlite3.Connection]:
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True, isolation_level=None)) as db:
            db.execute("BEGIN")
            yield db
    except sqlite3.Error as error:
        raise DataError(DataProblem.MISSING, f"{path}: {error}. If this lasts, restart the device") from error


def copy_store(source: Path, target: Path) -> None:
    """Copy a store that may be in use, without the state of its results. An empty one is not copied.

    Raises:
        DataError, OSError: the copy has failed, and the target is unchanged.
    """
    partial = Path(f"{target}-copy")
    try:
        with _snapshot(source) as db:
            if not db.execute("SELECT name FROM sqlite_master").fetchall():
                return
            partial.touch(0o600)
            with closing(sqlite3.connect(partial, isolation_level=None)) as copy:
                db.backup(copy)
                copy.execute("PRAGMA secure_delete = ON")
                copy.execute("UPDATE machines SET state = x''")
                # Close open alarms, since nothing would end them in the copy. They stay, so statistics still skip them.
                close_alarms = (
                    "UPDATE stretches SET until = coalesce((SELECT max(latest) FROM readings), since) WHERE until = ?"
                )
                copy.execute(close_alarms, (OPEN_END_UNIX_SECONDS,))
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)


def list_machines(path: Path, *, old_faults: bool = False) -> list[str]:
    """Return the names of the machines in a store, which need not exist. Raise `DataError` if it is unreadable.

    ``old_faults`` adds the machines of which only labeled faults remain.
    """
    if not path.exists():
        return []
    with _snapshot(path) as db:
        query = "SELECT name FROM machines"
        if old_faults:
            query += " UNION SELECT machine FROM fault_readings"
        return sorted(name for (name,) in db.execute(query))


def read_recording(path: Path, machine: str, units: Mapping[str, str], *, old_faults: bool = False) -> Recording:
    """Return a machine's readings that have the right unit. Raise `DataError` if the store is unreadable.

    ``old_faults`` adds the readings that are kept only because of a labeled fault or an alarm. Otherwise, only those of
    the last week that are labeled normal are added, such as a dismissed alarm's.
    """
    with _snapshot(path) as db:
        stretches = _stretches(db, machine)
        readings = _readings(db, machine, units, 0.0, old_faults=old_faults)
        if not old_faults:
            for channel, normal in _recent_normal(db, machine, units, stretches).items():
                if len(normal):
                    readings[channel] = np.concatenate([normal, readings[channel]])
        return Recording(readings, stretches, _serial(db, machine) or 0)


def _recent_normal(
    db: sqlite3.Connection, machine: str, units: Mapping[str, str], stretches: Sequence[Stretch]
) -> dict[str, Array]:
    """Return the readings in ``fault_readings`` that are labeled normal, and from a machine's last week."""
    (latest,) = db.execute("SELECT max(latest) FROM readings WHERE machine = ?", (machine,)).fetchone()
    if latest is None or not any(stretch.is_normal for stretch in stretches):
        return {}
    since = latest - ALARM_KEPT_SECONDS
    query = "SELECT channel, unit, packed FROM fault_readings WHERE machine = ? AND latest >= ? ORDER BY id"
    kept = _join(db.execute(query, (machine, since)), units, since)
    return {channel: readings[is_labeled_normal(readings["time"], stretches)] for channel, readings in kept.items()}


def _serial(db: sqlite3.Connection, machine: str) -> int | None:
    row = db.execute("SELECT serial FROM machines WHERE name = ?", (machine,)).fetchone()
    return row[0] if row else None


def _stretches(db: sqlite3.Connection, machine: str) -> list[Stretch]:
    alarms_first = "SELECT since, until, label FROM stretches WHERE machine = ? ORDER BY label != ?, id"
    return [Stretch(*row) for row in db.execute(alarms_first, (machine, ALARM_LABEL))]


def _readings(
    db: sqlite3.Connection, machine: str, units: Mapping[str, str], since: float, *, old_faults: bool = False
) -> dict[str, Array]:
    query = "SELECT channel, unit, packed FROM readings WHERE machine = ? AND latest >= ? ORDER BY id"
    rows: Iterator[tuple[str, str, bytes]] = db.execute(query, (machine, since))
    if old_faults:
        query = "SELECT channel, unit, packed FROM fault_readings WHERE machine = ? ORDER BY id"
        rows = chain(db.execute(query, (machine,)), rows)
    return _join(rows, units, since)


def _join(rows: Iterator[tuple[str, str, bytes]], units: Mapping[str, str], since: float) -> dict[str, Array]:
    packed_by_channel = {channel: bytearray() for channel in units}
    for channel, unit, packed in rows:
        if units.get(channel) == unit:
            packed_by_channel[channel] += packed
    return {channel: _unpack(packed_by_channel.pop(channel), since) for channel in units}


def _pack(readings: Array) -> tuple[float, float, bytes]:
    """Return the columns ``earliest``, ``latest`` and ``packed``."""
    return readings["time"].min(), readings["time"].max(), readings.tobytes()


def _unpack(packed: bytes | bytearray, since: float) -> Array:
    readings = np.frombuffer(packed, READING_DTYPE, count=len(packed) // READING_DTYPE.itemsize)
    recent: Array = readings[readings["time"] >= since]
    return recent
