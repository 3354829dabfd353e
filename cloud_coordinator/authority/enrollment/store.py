"""The device registry in SQLite: tokens, devices, certificates and responses, updated in one transaction.

One transaction spends a token and stores certificate and answer: after a crash either none of it exists, or the same
request gets the stored answer. Several processes may use one registry; each write sees all earlier ones.
"""

from __future__ import annotations

import dataclasses
import json
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar

from fleetfed.shared.errors import CorruptStateError, StorageError
from fleetfed.shared.system.database import WrongSchemaError, open_database, transaction
from fleetfed.shared.system.fatal import database_error

_VERSION: Final = 3
_SCHEMA: Final = """
CREATE TABLE token (
    hash BLOB PRIMARY KEY, label TEXT NOT NULL UNIQUE, owner TEXT NOT NULL, site TEXT NOT NULL, device TEXT NOT NULL,
    spent_rounds INTEGER, created INTEGER NOT NULL, expires INTEGER NOT NULL,
    trust TEXT NOT NULL, uses INTEGER NOT NULL, used INTEGER NOT NULL, revoked INTEGER NOT NULL DEFAULT 0
) STRICT;
CREATE TABLE device (
    id TEXT PRIMARY KEY, public_key BLOB NOT NULL UNIQUE, tls_key BLOB NOT NULL UNIQUE, owner TEXT NOT NULL,
    site TEXT NOT NULL, hardware BLOB NOT NULL, spent_rounds INTEGER NOT NULL, enrolled INTEGER NOT NULL,
    revoked INTEGER NOT NULL DEFAULT 0
) STRICT;
CREATE INDEX device_hardware ON device (hardware);
CREATE TABLE certificate (
    serial INTEGER PRIMARY KEY, device TEXT NOT NULL REFERENCES device (id), not_before INTEGER NOT NULL,
    not_after INTEGER NOT NULL, encoded BLOB NOT NULL, tls BLOB NOT NULL, tls_serial TEXT NOT NULL
) STRICT;
CREATE INDEX certificate_device ON certificate (device, serial);
CREATE TABLE answer (request BLOB PRIMARY KEY, answer BLOB NOT NULL, serial INTEGER NOT NULL) STRICT;
CREATE TABLE fact (name TEXT PRIMARY KEY, value BLOB NOT NULL) STRICT;
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Token:
    """An invitation's token; its secret is not stored.

    Attributes:
        hash: hash of the secret.
        label: name for people.
        owner, site: owner and site of the device that it is for.
        device: id of the device; if empty, the id is derived from the device's key.
        spent_rounds: participations that the ledger begins with; None if the known hardware decides.
        created, expires, revoked: unix milliseconds; 0 for never.
        trust: name of the facts with the root and the bundle that the invitation pins.
        uses, used: how many devices may use it, and how many have.
    """

    hash: bytes
    label: str
    owner: str
    site: str
    device: str
    spent_rounds: int | None
    created: int
    expires: int
    trust: str
    uses: int = 1
    used: int = 0
    revoked: int = 0

    def state(self, now: int) -> str:
        """Return "revoked", "used", "expired" or "open"."""
        if self.revoked:
            return "revoked"
        return "used" if self.used >= self.uses else "expired" if now >= self.expires else "open"


@dataclass(frozen=True, slots=True, kw_only=True)
class Device:
    """An enrolled device; ``revoked`` is in unix milliseconds, 0 if it is not revoked."""

    id: str
    public_key: bytes
    tls_key: bytes
    owner: str
    site: str
    hardware: bytes
    spent_rounds: int
    enrolled: int
    revoked: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class IssuedCertificate:
    """A device's certificate for the fleet, and the one for TLS that belongs to it."""

    serial: int
    device: str
    not_before: int
    not_after: int
    encoded: bytes
    tls: bytes
    tls_serial: str


R = TypeVar("R", Token, Device, IssuedCertificate)

_TABLES: Final = {Token: "token", Device: "device", IssuedCertificate: "certificate"}
"""Columns have the names of the record's fields."""


def register_error(error: Exception, path: Path) -> StorageError:
    """Return the error for a registry that cannot be used; with the remedy, if its content is at fault."""
    found = error if isinstance(error, CorruptStateError) else database_error(error, path)
    if isinstance(found, CorruptStateError):
        return StorageError(
            f'{found}. Restore only this file from the latest backup (docs/how-to/enrollment.md, "Back up")'
        )
    return found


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
            self._db = open_database(path, schema=_SCHEMA, version=_VERSION, timeout=30.0)
        except WrongSchemaError as error:
            raise StorageError(
                f"{path} has schema version {error.found}, expected {_VERSION}. Install the FleetFed version "
                "that wrote it"
            ) from error
        except CorruptStateError as error:
            raise register_error(error, path) from error

    def close(self) -> None:
        """Close the file."""
        self._db.close()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit all changes of the block durably, or none of them.

        Raises:
            StorageError: it cannot be written.
        """
        try:
            with transaction(self._db):
                yield
        except sqlite3.Error as error:
            raise register_error(error, self._path) from error

    def add(self, record: Token | Device | IssuedCertificate) -> None:
        """Store a new record."""
        values = [getattr(record, field.name) for field in dataclasses.fields(record)]
        table, marks = _TABLES[type(record)], ", ".join("?" * len(values))
        self._db.execute(f"INSERT INTO {table} ({_columns(type(record))}) VALUES ({marks})", values)  # noqa: S608

    def _rows(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        try:
            return self._db.execute(query, values).fetchall()
        except sqlite3.Error as error:
            raise register_error(error, self._path) from error

    def _select(self, cls: type[R], rest: str, *values: object) -> list[R]:
        rows = self._rows(f"SELECT {_columns(cls)} FROM {_TABLES[cls]} {rest}", *values)  # noqa: S608
        names = [field.name for field in dataclasses.fields(cls)]
        return [cls(**dict(zip(names, row, strict=True))) for row in rows]

    # --- Tokens -------------------------------------------------------------------------------------------------------

    def token(self, token_hash: bytes) -> Token | None:
        """Return the token with this hash."""
        return next(iter(self._select(Token, "WHERE hash = ?", token_hash)), None)

    def tokens(self) -> list[Token]:
        """Return all tokens, latest first."""
        return self._select(Token, "ORDER BY created DESC, label")

    def use_token(self, label: str) -> None:
        """Count one use of a token."""
        self._db.execute("UPDATE token SET used = used + 1 WHERE label = ?", (label,))

    def revoke_token(self, label: str, now: int) -> bool:
        """Revoke a token; return whether there is one with this label."""
        return self._db.execute("UPDATE token SET revoked = ? WHERE label = ?", (now, label)).rowcount == 1

    def forget_tokens(self, before: int) -> None:
        """Delete tokens that expired before ``before``, and the trust metadata that only they needed."""
        self._db.execute("DELETE FROM token WHERE expires < ?", (before,))
        self._db.execute(
            "DELETE FROM fact WHERE (name LIKE 'root %' OR name LIKE 'bundle %') "
            "AND substr(name, instr(name, ' ') + 1) NOT IN (SELECT trust FROM token)"
        )

    # --- Devices and certificates -------------------------------------------------------------------------------------

    def device(self, *, id: str | None = None, public_key: bytes | None = None) -> Device | None:
        """Return the device with this id or this key."""
        return next(iter(self._select(Device, "WHERE id = ? OR public_key = ?", id, public_key)), None)

    def knows_tls_key(self, tls_key: bytes) -> bool:
        """Return whether a device uses, or ever used, this TLS key."""
        return bool(self._select(Device, "WHERE tls_key = ?", tls_key))

    def hardware(self, hardware: bytes) -> list[Device]:
        """Return the devices on this piece of hardware, oldest first."""
        return self._select(Device, "WHERE hardware = ? ORDER BY enrolled, id", hardware)

    def devices(self) -> list[Device]:
        """Return all devices, oldest first."""
        return self._select(Device, "ORDER BY enrolled, id")

    def revoke_device(self, id: str, now: int) -> None:
        """Mark a device as revoked."""
        self._db.execute("UPDATE device SET revoked = ? WHERE id = ? AND revoked = 0", (now, id))

    def move_device(self, id: str, site: str) -> None:
        """Change a device's site."""
        self._db.execute("UPDATE device SET site = ? WHERE id = ?", (site, id))

    def certificates(self, device: str | None = None) -> list[IssuedCertificate]:
        """Return all certificates, or those of one device, oldest first."""
        if device is None:
            return self._select(IssuedCertificate, "ORDER BY serial")
        return self._select(IssuedCertificate, "WHERE device = ? ORDER BY serial", device)

    def device_of(self, serial: int) -> str | None:
        """Return the id of the device that got this serial number."""
        rows = self._rows("SELECT device FROM certificate WHERE serial = ?", serial)
        return str(rows[0][0]) if rows else None

    def outdated_serials(self) -> set[int]:
        """Return the serial numbers of certificates that had expired before two later ones were issued.

        One renewal under a wrong clock therefore cannot erase a valid certificate, which may yet be revoked.
        """
        rows = self._rows(
            "SELECT old.serial FROM certificate old JOIN certificate new USING (device) "
            "WHERE new.serial > old.serial AND new.not_before > old.not_after GROUP BY old.serial HAVING count(*) > 1"
        )
        return {int(serial) for (serial,) in rows}

    def forget_certificates(self, serials: set[int]) -> None:
        """Delete certificates, and the answers that contain them."""
        listed = (json.dumps(list(serials)),)
        self._db.execute("DELETE FROM answer WHERE serial IN (SELECT value FROM json_each(?))", listed)
        self._db.execute("DELETE FROM certificate WHERE serial IN (SELECT value FROM json_each(?))", listed)

    def last_serial(self) -> int:
        """Return the highest serial number issued; 0 for none."""
        ((serial,),) = self._rows("SELECT max(serial) FROM certificate")
        return int(serial or 0)

    # --- Answers and facts --------------------------------------------------------------------------------------------

    def answer(self, request: bytes) -> bytes | None:
        """Return the stored answer to the request with this digest."""
        rows = self._rows("SELECT answer FROM answer WHERE request = ?", request)
        return bytes(rows[0][0]) if rows else None

    def add_answer(self, request: bytes, answer: bytes, serial: int) -> None:
        """Store the answer to a request."""
        self._db.execute("INSERT INTO answer (request, answer, serial) VALUES (?, ?, ?)", (request, answer, serial))

    def forget_answers(self, before: int) -> None:
        """Delete answers whose certificates were issued before ``before``."""
        self._db.execute(
            "DELETE FROM answer WHERE serial IN (SELECT serial FROM certificate WHERE not_before < ?)", (before,)
        )

    def fact(self, name: str) -> bytes | None:
        """Return the value stored under ``name``."""
        rows = self._rows("SELECT value FROM fact WHERE name = ?", name)
        return bytes(rows[0][0]) if rows else None

    def put_fact(self, name: str, value: bytes) -> None:
        """Store a value under ``name``."""
        self._db.execute("INSERT OR REPLACE INTO fact (name, value) VALUES (?, ?)", (name, value))


def _columns(cls: type[Token | Device | IssuedCertificate]) -> str:
    return ", ".join(field.name for field in dataclasses.fields(cls))
