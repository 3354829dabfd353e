"""The device registry in SQLite: tokens, devices, certificates and responses, updated in one transaction.

One transaction spends a token and stores the certificate and the answer. After a crash, either nothing has changed, or
repeating the request returns the stored answer. Several processes may use one registry; each write sees all earlier
ones.

The file has a rollback journal. In WAL mode, SQLite before 3.51.3 can corrupt a file that two processes write at once,
and Debian 12 has 3.40.
"""

from __future__ import annotations

import dataclasses
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import CorruptStateError, StorageError
from fleetfed.shared.system.database import WrongSchemaError, open_database, transaction
from fleetfed.shared.system.fatal import database_error
from fleetfed.shared.trust.admission import label_of
from fleetfed.shared.trust.certificates import SERIALS_PER_INVITATION
from fleetfed.shared.wire.admission import AdmittedDevice, Grant

_SCHEMA_VERSION: Final = 4
_SCHEMA_SQL: Final = """
CREATE TABLE token (
    number INTEGER PRIMARY KEY, key BLOB NOT NULL UNIQUE, owner TEXT NOT NULL, site TEXT NOT NULL, device TEXT NOT NULL,
    signature BLOB NOT NULL, spent_rounds INTEGER, created INTEGER NOT NULL, expires INTEGER NOT NULL,
    trust TEXT NOT NULL, uses INTEGER NOT NULL, used INTEGER NOT NULL, revoked INTEGER NOT NULL DEFAULT 0
) STRICT;
CREATE TABLE device (
    id TEXT PRIMARY KEY, public_key BLOB NOT NULL UNIQUE, tls_key BLOB NOT NULL UNIQUE, owner TEXT NOT NULL,
    site TEXT NOT NULL, serial INTEGER NOT NULL, admission BLOB NOT NULL, hardware BLOB NOT NULL,
    spent_rounds INTEGER NOT NULL, enrolled INTEGER NOT NULL, locked_out INTEGER NOT NULL DEFAULT 0,
    name TEXT NOT NULL DEFAULT ''
) STRICT;
CREATE INDEX device_hardware ON device (hardware);
CREATE INDEX device_serial ON device (serial);
CREATE TABLE certificate (
    number INTEGER PRIMARY KEY, serial INTEGER NOT NULL, device TEXT NOT NULL REFERENCES device (id),
    not_before INTEGER NOT NULL, not_after INTEGER NOT NULL, encoded BLOB NOT NULL, tls BLOB NOT NULL,
    tls_serial TEXT NOT NULL
) STRICT;
CREATE INDEX certificate_device ON certificate (device, number);
CREATE TABLE answer (request BLOB PRIMARY KEY, answer BLOB NOT NULL, created INTEGER NOT NULL) STRICT;
CREATE TABLE fact (name TEXT PRIMARY KEY, value BLOB NOT NULL) STRICT;
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Token:
    """An invitation for devices. The service knows only its public key.

    Attributes:
        number, key, owner, site, device, signature: as in its `Grant`.
        spent_rounds: the number of rounds that the privacy ledger starts with. If None, that depends on whether the
            hardware was enrolled before.
        created, expires, revoked: unix milliseconds; 0 for never.
        trust: the hash of the root, bundle and revocation list that the invitation pins. It is their key in the
            ``fact`` table.
        uses: the maximum number of devices that may enroll with this token.
        used: the number of devices that have enrolled with it.
    """

    number: int
    key: bytes
    owner: str
    site: str
    device: str
    signature: bytes
    spent_rounds: int | None
    created: Milliseconds
    expires: Milliseconds
    trust: str
    uses: int = 1
    used: int = 0
    revoked: Milliseconds = 0

    @property
    def label(self) -> str:
        """The invitation's human-readable name."""
        return label_of(self.number)

    @property
    def grant(self) -> Grant:
        """What the authority signed."""
        return Grant(
            number=self.number,
            key=self.key,
            site=self.site,
            owner=self.owner,
            device=self.device,
            signature=self.signature,
        )

    def state(self, now: Milliseconds) -> str:
        """Return "revoked", "used", "expired" or "open"."""
        if self.revoked:
            return "revoked"
        return "used" if self.used >= self.uses else "expired" if now >= self.expires else "open"


@dataclass(frozen=True, slots=True, kw_only=True)
class Device:
    """An enrolled device. Times are unix milliseconds, and 0 for never.

    Attributes:
        id, public_key, owner, site, serial, admission: as in `AdmittedDevice`.
        locked_out: when an operator locked the device out.
        name: the name that the device enrolled with; empty if it was withheld or deleted.
        revoked: not stored; `Decisions.apply` sets it from the authority's list.
    """

    id: str
    public_key: bytes
    tls_key: bytes
    owner: str
    site: str
    serial: int
    admission: bytes
    hardware: bytes
    spent_rounds: int
    enrolled: Milliseconds
    locked_out: Milliseconds = 0
    name: str = ""
    revoked: Milliseconds = dataclasses.field(default=0, metadata={"stored": False})

    @property
    def is_excluded(self) -> bool:
        """Whether brokers and the service reject the device."""
        return bool(self.locked_out or self.revoked)

    @property
    def admitted(self) -> AdmittedDevice:
        """What the authority admitted."""
        return AdmittedDevice(
            id=self.id,
            site=self.site,
            owner=self.owner,
            serial=self.serial,
            public_key=self.public_key,
            admission=self.admission,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class IssuedCertificate:
    """A device's fleet certificate and its matching TLS certificate."""

    serial: int
    device: str
    not_before: Milliseconds
    not_after: Milliseconds
    encoded: bytes
    tls: bytes
    tls_serial: str


R = TypeVar("R", Token, Device, IssuedCertificate)

_TABLE_BY_RECORD_TYPE: Final = {Token: "token", Device: "device", IssuedCertificate: "certificate"}
"""Columns have the names of the record's fields."""


def registry_error(error: Exception, path: Path) -> StorageError:
    """Return the error for an unusable registry. If the file is corrupt, the error includes the remedy."""
    storage_error = error if isinstance(error, CorruptStateError) else database_error(error, path)
    if isinstance(storage_error, CorruptStateError):
        return StorageError(
            f'{storage_error}. Restore only this file from the latest backup (docs/how-to/enrollment.md, "Back up")'
        )
    return storage_error


class EnrollmentStore:
    """An open registry; use it from one thread at a time.

    Args:
        path: database file; created if it is missing.

    Raises:
        StorageError: the file cannot be used.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            self._db = open_database(
                path,
                schema=_SCHEMA_SQL,
                version=_SCHEMA_VERSION,
                timeout=30.0,
                pragmas=("secure_delete = ON",),
                write_ahead_log=False,
            )
        except WrongSchemaError as error:
            raise StorageError(
                f"{path} has schema version {error.actual}, expected {_SCHEMA_VERSION}. Install the FleetFed version "
                "that wrote it"
            ) from error
        except CorruptStateError as error:
            raise registry_error(error, path) from error

    def close(self) -> None:
        """Close the file."""
        self._db.close()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit all changes of the block durably, or none of them.

        Raises:
            StorageError: the registry cannot be written.
        """
        try:
            with transaction(self._db):
                yield
        except sqlite3.Error as error:
            raise registry_error(error, self._path) from error

    def add(self, record: Token | Device | IssuedCertificate) -> None:
        """Store a new record."""
        names = _columns(type(record))
        values = [getattr(record, name) for name in names]
        table = _TABLE_BY_RECORD_TYPE[type(record)]
        marks = ", ".join("?" * len(values))
        self._db.execute(f"INSERT INTO {table} ({', '.join(names)}) VALUES ({marks})", values)  # noqa: S608

    def _rows(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        try:
            return self._db.execute(query, values).fetchall()
        except sqlite3.Error as error:
            raise registry_error(error, self._path) from error

    def _select(self, cls: type[R], clauses: str, *values: object) -> list[R]:
        names = _columns(cls)
        rows = self._rows(f"SELECT {', '.join(names)} FROM {_TABLE_BY_RECORD_TYPE[cls]} {clauses}", *values)  # noqa: S608
        return [cls(**dict(zip(names, row, strict=True))) for row in rows]

    # --- Tokens -------------------------------------------------------------------------------------------------------

    def token(self, key: bytes) -> Token | None:
        """Return the token with this public key."""
        return next(iter(self._select(Token, "WHERE key = ?", key)), None)

    def tokens(self) -> list[Token]:
        """Return all tokens, latest first."""
        return self._select(Token, "ORDER BY created DESC, number")

    def knows_invitation(self, number: int) -> bool:
        """Return whether a token or a device has this invitation number."""
        serials = number * SERIALS_PER_INVITATION, (number + 1) * SERIALS_PER_INVITATION - 1
        devices = self._rows("SELECT 1 FROM device WHERE serial BETWEEN ? AND ? LIMIT 1", *serials)
        return bool(devices or self._select(Token, "WHERE number = ?", number))

    def use_token(self, number: int) -> None:
        """Count one use of a token."""
        self._db.execute("UPDATE token SET used = used + 1 WHERE number = ?", (number,))

    def revoke_token(self, number: int, now: Milliseconds) -> None:
        """Let no more devices use a token."""
        self._db.execute("UPDATE token SET revoked = ? WHERE number = ?", (now, number))

    def forget_tokens(self, before: Milliseconds) -> None:
        """Delete tokens that expired before ``before``, and the trust metadata that only they needed."""
        self._db.execute("DELETE FROM token WHERE expires < ?", (before,))
        self._db.execute(
            "DELETE FROM fact WHERE (name LIKE 'root %' OR name LIKE 'bundle %' OR name LIKE 'revocations %') "
            "AND substr(name, instr(name, ' ') + 1) NOT IN (SELECT trust FROM token)"
        )

    # --- Devices and certificates -------------------------------------------------------------------------------------

    def device(
        self, *, id: str | None = None, public_key: bytes | None = None, serial: int | None = None
    ) -> Device | None:
        """Return a device with this id, this key or this serial number."""
        matches = self._select(Device, "WHERE id = ? OR public_key = ? OR serial = ?", id, public_key, serial)
        return matches[0] if matches else None

    def knows_tls_key(self, tls_key: bytes) -> bool:
        """Return whether a device uses, or ever used, this TLS key."""
        return bool(self._select(Device, "WHERE tls_key = ?", tls_key))

    def hardware(self, hardware: bytes) -> list[Device]:
        """Return the devices on this piece of hardware, oldest first."""
        return self._select(Device, "WHERE hardware = ? ORDER BY enrolled, id", hardware)

    def devices(self) -> list[Device]:
        """Return all devices, oldest first."""
        return self._select(Device, "ORDER BY enrolled, id")

    def lock_out(self, id: str, at: Milliseconds) -> None:
        """Record when a device was locked out; 0 undoes that."""
        self._db.execute("UPDATE device SET locked_out = ? WHERE id = ?", (at, id))

    def names(self) -> dict[str, str]:
        """Return the names of the devices that have one, by ID."""
        return {row[0]: row[1] for row in self._rows("SELECT id, name FROM device WHERE name != ''")}

    def delete_name(self, id: str) -> bool:
        """Delete a device's name; return whether it had one."""
        return self._db.execute("UPDATE device SET name = '' WHERE id = ? AND name != ''", (id,)).rowcount > 0

    def erase_deleted(self) -> None:
        """Empty the write-ahead log, which still has deleted values. Call this outside a transaction.

        There is such a log only while a process of an older release, which uses WAL mode, shares the file.
        """
        self._rows("PRAGMA wal_checkpoint(TRUNCATE)")

    def update_admission(self, device: Device) -> None:
        """Store a device's current site, serial number and admission."""
        values = device.site, device.serial, device.admission, device.id
        self._db.execute("UPDATE device SET site = ?, serial = ?, admission = ? WHERE id = ?", values)

    def certificates(self, device: str | None = None) -> list[IssuedCertificate]:
        """Return all certificates, or those of one device, oldest first."""
        if device is None:
            return self._select(IssuedCertificate, "ORDER BY number")
        return self._select(IssuedCertificate, "WHERE device = ? ORDER BY number", device)

    def forget_certificates(self) -> None:
        """Delete a certificate once two newer ones have been issued since its expiry.

        Two are required so that one renewal under a wrong clock cannot delete a valid certificate. A certificate that
        is deleted can no longer be revoked.
        """
        self._db.execute(
            "DELETE FROM certificate WHERE number IN ("
            "SELECT old.number FROM certificate old JOIN certificate new USING (device) "
            "WHERE new.number > old.number AND new.not_before > old.not_after GROUP BY old.number HAVING count(*) > 1)"
        )

    # --- Answers and facts --------------------------------------------------------------------------------------------

    def answer(self, request: bytes) -> bytes | None:
        """Return the stored answer to the request with this digest."""
        rows = self._rows("SELECT answer FROM answer WHERE request = ?", request)
        return bytes(rows[0][0]) if rows else None

    def add_answer(self, request: bytes, answer: bytes, now: Milliseconds) -> None:
        """Store the answer to a request."""
        self._db.execute("INSERT INTO answer (request, answer, created) VALUES (?, ?, ?)", (request, answer, now))

    def forget_answers(self, before: Milliseconds) -> None:
        """Delete answers that were given before ``before``."""
        self._db.execute("DELETE FROM answer WHERE created < ?", (before,))

    def fact(self, name: str) -> bytes | None:
        """Return the value stored under ``name``."""
        rows = self._rows("SELECT value FROM fact WHERE name = ?", name)
        return bytes(rows[0][0]) if rows else None

    def put_fact(self, name: str, value: bytes) -> None:
        """Store a value under ``name``."""
        self._db.execute("INSERT OR REPLACE INTO fact (name, value) VALUES (?, ?)", (name, value))


def _columns(cls: type[Token | Device | IssuedCertificate]) -> list[str]:
    return [field.name for field in dataclasses.fields(cls) if field.metadata.get("stored", True)]
