"""Durable state of a helper, with secure deletion: one SQLite file in WAL mode, an fsync per transaction.

Deleted secrets are overwritten (``secure_delete``) and the write-ahead log is emptied afterward, so that a later copy
of the directory reveals nothing. Used from one thread at a time.

A corrupt file may be deleted. The secrets are lost together with the record of answers, so no answer repeats.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from fleetfed.cloud_coordinator.helper.events import Key
from fleetfed.cloud_coordinator.helper.request import Claim
from fleetfed.shared.errors import StorageError
from fleetfed.shared.secure.box import SealSecret
from fleetfed.shared.system.database import open_database, storage_errors, transaction
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.masking import suite_of

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS keys (public BLOB PRIMARY KEY, secret BLOB NOT NULL, message BLOB NOT NULL,
    issued INTEGER NOT NULL, expires INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS answers (round INTEGER NOT NULL, gateway TEXT NOT NULL, question BLOB NOT NULL,
    plan BLOB NOT NULL, key BLOB NOT NULL, message BLOB NOT NULL, PRIMARY KEY (round, gateway));
CREATE TABLE IF NOT EXISTS devices (round INTEGER NOT NULL, device TEXT NOT NULL, gateway TEXT NOT NULL,
    PRIMARY KEY (round, device)) WITHOUT ROWID;
"""
_FORMAT: Final = 1


class HelperStore:
    """The helper's database of keys, claims and answers.

    Args:
        path: Database file; created if it is missing.

    Raises:
        StorageError: The file is corrupt or has a newer format.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = open_database(path, schema=_SCHEMA, version=_FORMAT, pragmas=["secure_delete = ON"])
        # An earlier process may have died between a deletion and the emptying of the log.
        self._wipe()

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def keys(self) -> list[Key]:
        """Return the keys whose secrets are stored."""
        rows = self._rows("SELECT public, message, issued, expires FROM keys")
        return [Key(public=row[0], message=row[1], issued=row[2], expires=row[3]) for row in rows]

    def secret(self, public: bytes) -> SealSecret:
        """Return the secret of a key.

        Raises:
            StorageError: The key is not stored.
        """
        rows = self._rows("SELECT secret FROM keys WHERE public = ?", public)
        if not rows:
            raise StorageError(f"{self._path}: the private key for {public.hex()[:16]} is missing")
        return SealSecret.from_bytes(rows[0][0], suite_of(public))

    def add_key(self, key: Key, secret: SealSecret) -> None:
        """Store a key; it is durable on return."""
        values = (key.public, secret.encode(), key.message, key.issued, key.expires)
        self._write([("INSERT INTO keys VALUES (?, ?, ?, ?, ?)", values)])

    def destroy(self, keys: Iterable[bytes]) -> None:
        """Delete secrets and the answers that used them; both are unrecoverable on return."""
        statements: list[tuple[str, tuple[object, ...]]] = []
        for public in keys:
            statements += [
                ("DELETE FROM answers WHERE key = ?", (public,)),
                ("DELETE FROM keys WHERE public = ?", (public,)),
            ]
        statements.append(("DELETE FROM devices WHERE round NOT IN (SELECT round FROM answers)", ()))
        self._write(statements)
        self._wipe()

    def claims(self) -> list[Claim]:
        """Return the claims of all answers."""
        devices: dict[tuple[int, str], set[str]] = {}
        for round, device, gateway in self._rows("SELECT round, device, gateway FROM devices"):
            devices.setdefault((round, gateway), set()).add(device)
        rows = self._rows("SELECT round, gateway, question, plan, key FROM answers")
        return [
            Claim(
                request_hash=Digest(question),
                round=round,
                plan=Digest(plan),
                gateway=gateway,
                key=key,
                devices=frozenset(devices.get((round, gateway), ())),
            )
            for round, gateway, question, plan, key in rows
        ]

    def add_answer(self, claim: Claim, message: bytes) -> None:
        """Store an answer with its claim; both are durable on return."""
        values = (claim.round, claim.gateway, claim.request_hash, claim.plan, claim.key, message)
        devices = [(claim.round, device, claim.gateway) for device in sorted(claim.devices)]
        self._write(
            [
                ("INSERT INTO answers VALUES (?, ?, ?, ?, ?, ?)", values),
                *(("INSERT INTO devices VALUES (?, ?, ?)", row) for row in devices),
            ]
        )

    def answer(self, round: int, gateway: str) -> bytes:
        """Return the stored answer.

        Raises:
            StorageError: There is none.
        """
        rows = self._rows("SELECT message FROM answers WHERE round = ? AND gateway = ?", round, gateway)
        if not rows:
            raise StorageError(f"{self._path}: the answer to {gateway} for round {round} is missing")
        return bytes(rows[0][0])

    def _write(self, statements: Iterable[tuple[str, tuple[object, ...]]]) -> None:
        with storage_errors(self._path), transaction(self._file):
            for statement, values in statements:
                self._file.execute(statement, values)

    def _wipe(self) -> None:
        with storage_errors(self._path):
            self._file.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def _rows(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        with storage_errors(self._path):
            return self._file.execute(query, values).fetchall()
