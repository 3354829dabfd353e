"""Durable broker state in SQLite: retained messages, durable sessions, their subscriptions and queues.

There is one row per message body and one per queue entry. The database is in WAL mode with ``synchronous=NORMAL``:
every commit survives the death of the process at any instruction; a power failure may lose the last commits but leaves
the database intact. Messages in flight are redelivered after a restart with a new packet identifier.
"""

from __future__ import annotations

import sqlite3
import time
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from fleetfed.broker.embedded.sessions import ApplicationMessage, ClientSession, Delivery, Grant
from fleetfed.shared.errors import CorruptStateError
from fleetfed.shared.system.database import open_database
from fleetfed.shared.system.fatal import database_error

_VERSION: Final = 2
_SCHEMA: Final = """
CREATE TABLE message (
  row INTEGER PRIMARY KEY, topic TEXT NOT NULL, payload BLOB NOT NULL, qos INTEGER NOT NULL,
  retain INTEGER NOT NULL, properties BLOB NOT NULL, expires_at REAL, checksum INTEGER NOT NULL
);
CREATE TABLE retained (
  topic TEXT PRIMARY KEY, payload BLOB NOT NULL, qos INTEGER NOT NULL, properties BLOB NOT NULL, expires_at REAL,
  checksum INTEGER NOT NULL
);
CREATE TABLE session (
  client_id TEXT PRIMARY KEY, username TEXT, expiry REAL NOT NULL, expires_at REAL NOT NULL
) WITHOUT ROWID;
CREATE TABLE subscription (
  client_id TEXT NOT NULL, filter TEXT NOT NULL, qos INTEGER NOT NULL, no_local INTEGER NOT NULL,
  retain_as_published INTEGER NOT NULL, PRIMARY KEY (client_id, filter)
) WITHOUT ROWID;
CREATE TABLE delivery (
  row INTEGER PRIMARY KEY, client_id TEXT NOT NULL, message INTEGER NOT NULL, qos INTEGER NOT NULL,
  retain INTEGER NOT NULL
);
"""
_INVALID: Final = (
    "SELECT row, retain FROM message WHERE checksum IS NOT crc(topic, payload, qos, properties) OR expires_at >= ''",
    "SELECT 1 FROM retained WHERE checksum IS NOT crc(topic, payload, qos, properties) OR expires_at >= ''",
    "SELECT username FROM session WHERE expiry + expires_at IS NULL OR expiry >= '' OR expires_at >= ''",
    "SELECT no_local, retain_as_published FROM subscription WHERE qos NOT IN (0, 1, 2) OR typeof(filter) != 'text'",
    "SELECT client_id, retain FROM delivery WHERE qos NOT IN (0, 1, 2) OR message NOT IN (SELECT row FROM message)",
)
"""Queries for corrupt rows, which SQLite's own check does not see. It sorts every number before the empty text."""


def _checksum(topic: str, payload: bytes | bytearray | memoryview, qos: int, properties: bytes) -> int:
    return zlib.crc32(payload, zlib.crc32(f"{qos} {topic}".encode() + properties))


class SqliteStore:
    """Durable `BrokerStore` of the embedded broker.

    Times are stored as Unix time and returned on the caller's clock, so that they stay valid after a restart.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the database.

        Raises:
            StorageError: it cannot be opened, is corrupt, or was written by another version.
        """
        self._path = path
        self._failure: sqlite3.Error | None = None
        # Some builds of SQLite overwrite deleted pages by default, which would write every payload twice.
        pragmas = ["synchronous = NORMAL", "secure_delete = FAST"]
        self._db = open_database(path, schema=_SCHEMA, version=_VERSION, pragmas=pragmas, prepare=self._prepare)
        self._open = False

    def _prepare(self, db: sqlite3.Connection) -> None:
        db.create_function("crc", 4, _checksum, deterministic=True)
        # Text that is not UTF-8 fails when it is read.
        db.execute(
            "SELECT client_id, username FROM session UNION ALL SELECT client_id, filter FROM subscription"
        ).fetchall()
        if any(db.execute(query).fetchone() for query in _INVALID):
            raise CorruptStateError("the database contains an invalid row", self._path)
        (last,) = db.execute(
            "SELECT max((SELECT coalesce(max(row), 0) FROM message), (SELECT coalesce(max(row), 0) FROM delivery))"
        ).fetchone()
        self._next_row: int = last + 1

    def _write(self, statement: str, values: tuple[object, ...]) -> None:
        if self._failure is not None:
            return
        try:
            if not self._open:
                self._open = True
                self._db.execute("BEGIN IMMEDIATE")
            self._db.execute(statement, values)
        except sqlite3.Error as error:
            # Routing cannot handle this error; `commit` raises it before the acknowledgements are sent.
            self._failure = error

    def load_sessions(self, now: float) -> Iterable[ClientSession]:
        """Return the sessions that have not expired, with their subscriptions and queues."""
        offset = now - time.time()
        messages: dict[int, ApplicationMessage] = {}
        sessions: dict[str, ClientSession] = {}
        for client_id, username, expiry, expires_at in self._db.execute(
            "SELECT client_id, username, expiry, expires_at FROM session"
        ).fetchall():
            if expires_at + offset <= now:
                self.delete_session(client_id)
                continue
            session = sessions[client_id] = ClientSession(client_id, username)
            session.expiry, session.expires_at, session.stored = expiry, expires_at + offset, True
        for client_id, text, *options in self._db.execute("SELECT * FROM subscription"):
            if client_id in sessions:
                qos, no_local, as_published = options
                sessions[client_id].subscriptions[text] = Grant(qos, bool(no_local), bool(as_published))
        self._write("DELETE FROM delivery WHERE client_id NOT IN (SELECT client_id FROM session)", ())
        self._write("DELETE FROM message WHERE row NOT IN (SELECT message FROM delivery)", ())
        for row, client_id, key, qos, retain in self._db.execute("SELECT * FROM delivery ORDER BY row").fetchall():
            session = sessions[client_id]
            message = messages.get(key)
            if message is None:
                topic, payload, sent_qos, sent_retain, properties, expires_at = self._db.execute(
                    "SELECT topic, payload, qos, retain, properties, expires_at FROM message WHERE row = ?", (key,)
                ).fetchone()
                expires_at = expires_at + offset if expires_at is not None else None
                message = messages[key] = ApplicationMessage(
                    topic, payload, sent_qos, bool(sent_retain), properties, expires_at
                )
                message.row = key
            message.uses += 1
            session.queue.append(Delivery(message, qos, bool(retain), row))
            session.pending_bytes += message.size
        self.commit()
        return sessions.values()

    def load_retained(self, now: float) -> Iterable[ApplicationMessage]:
        """Return the retained messages that have not expired."""
        offset = now - time.time()
        kept = []
        for topic, payload, qos, properties, expires_at in self._db.execute(
            "SELECT topic, payload, qos, properties, expires_at FROM retained"
        ).fetchall():
            expires_at = expires_at + offset if expires_at is not None else None
            if expires_at is not None and expires_at <= now:
                self.delete_retained(topic)
            else:
                kept.append(ApplicationMessage(topic, payload, qos, True, properties, expires_at))
        self.commit()
        return kept

    def save_session(self, session: ClientSession, now: float) -> None:
        """Store a durable session without its queue."""
        # A connected session is stored with the expiry that it would have if the broker died now.
        self._write(
            "INSERT OR REPLACE INTO session VALUES (?, ?, ?, ?)",
            (session.client_id, session.username, session.expiry, time.time() + session.expiry),
        )

    def delete_session(self, client_id: str) -> None:
        """Delete a session and its subscriptions; the caller has deleted its deliveries."""
        self._write("DELETE FROM session WHERE client_id = ?", (client_id,))
        self._write("DELETE FROM subscription WHERE client_id = ?", (client_id,))

    def save_subscription(self, client_id: str, topic_filter: str, grant: Grant) -> None:
        """Store one subscription of a durable session."""
        self._write(
            "INSERT OR REPLACE INTO subscription VALUES (?, ?, ?, ?, ?)",
            (client_id, topic_filter, grant.qos, grant.no_local, grant.retain_as_published),
        )

    def delete_subscription(self, client_id: str, topic_filter: str) -> None:
        """Delete one subscription."""
        self._write("DELETE FROM subscription WHERE client_id = ? AND filter = ?", (client_id, topic_filter))

    def add_delivery(self, client_id: str, item: Delivery, now: float) -> None:
        """Store one queued delivery and set its ``row``."""
        message = item.message
        if not message.row:
            message.row = self._take_row()
            expires_at = time.time() + message.expires_at - now if message.expires_at is not None else None
            self._write(
                "INSERT INTO message VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
                (
                    message.row,
                    message.topic,
                    message.payload,
                    message.qos,
                    message.retain,
                    message.properties,
                    expires_at,
                    _checksum(message.topic, message.payload, message.qos, message.properties),
                ),
            )
        message.uses += 1
        item.row = self._take_row()
        self._write(
            "INSERT INTO delivery VALUES (?, ?, ?, ?, ?)", (item.row, client_id, message.row, item.qos, item.retain)
        )

    def delete_delivery(self, item: Delivery) -> None:
        """Delete one delivery, and its message if no other delivery uses it."""
        self._write("DELETE FROM delivery WHERE row = ?", (item.row,))
        item.row = 0
        message = item.message
        message.uses -= 1
        if message.uses == 0:
            self._write("DELETE FROM message WHERE row = ?", (message.row,))
            message.row = 0

    def save_retained(self, message: ApplicationMessage, now: float) -> None:
        """Store a retained message."""
        expires_at = time.time() + message.expires_at - now if message.expires_at is not None else None
        values = (message.topic, message.payload, message.qos, message.properties)
        self._write(
            "INSERT OR REPLACE INTO retained VALUES (?, ?, ?, ?, ?, ?)", (*values, expires_at, _checksum(*values))
        )

    def delete_retained(self, topic: str) -> None:
        """Delete a retained message."""
        self._write("DELETE FROM retained WHERE topic = ?", (topic,))

    def commit(self) -> None:
        """Make everything durable.

        Raises:
            StorageError: something since the last commit could not be written, such as when the disk is full.
        """
        if self._open and self._failure is None:
            self._open = False
            try:
                self._db.execute("COMMIT")
            except sqlite3.Error as error:
                self._failure = error
        if self._failure is not None:
            raise database_error(self._failure, self._path) from self._failure

    def close(self) -> None:
        """Commit and close.

        Raises:
            StorageError: as for `commit`.
        """
        try:
            self.commit()
        finally:
            self._db.close()

    def _take_row(self) -> int:
        self._next_row += 1
        return self._next_row - 1
