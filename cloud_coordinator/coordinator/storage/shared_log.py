"""Copy the audit log and the trust metadata to a shared database, so that another machine can take over.

The files in the state directory remain the primary copy. Each audit entry is copied in the same database transaction as
the action that it records. Trust metadata is copied along with the entry of the command that changed it.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.audit.log import (
    FILE_NAME_PATTERN,
    LOG_FILE_NAME,
    AuditEntry,
    AuditLog,
    Head,
    Trimmed,
    extends,
    missing_entries,
    signed_part,
)
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import StorageError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.identity import Identity

_log = logging.getLogger(__name__)

TRUST_FILE: Final = "trust.bin"


class SharedLog(AuditLog):
    """An `AuditLog` that keeps the database's copy of its files up to date."""

    def __init__(self, state: Path, identity: Identity, store: CoordinatorStore, *, keep: int | None) -> None:
        super().__init__(state, identity.key, identity.encoded_certificate, keep=keep)
        self._state = state
        self._store = store
        self._copied, self._trimmed = Head(), Trimmed()
        self._others: dict[str, bytes] = {}

    def append(self, *entries: AuditEntry, now: Milliseconds, anchor: bytes = b"") -> None:
        """Add entries as `AuditLog.append` does, and copy what has changed to the database."""
        super().append(*entries, now=now, anchor=anchor)
        try:
            self._copy(Head.decode(self.anchor, "the anchor"))
        except OSError as error:
            raise StorageError(f"cannot copy {error.filename} to the database: {error.strerror}") from error

    def _copy(self, head: Head) -> None:
        log = self._state / LOG_FILE_NAME
        paths = (*self.files(), *self._state.glob(TRUST_FILE))
        # Earlier log files never change, so compare only their names, not their contents.
        others = {path.name: b"" if path.suffix == ".jsonl" else path.read_bytes() for path in paths}
        if others == self._others:
            return
        trimmed = Trimmed.read(log)
        is_same_log = (others.keys(), trimmed) == (self._others.keys(), self._trimmed)
        grown = is_same_log and not missing_entries(log, head, self._copied)
        start = trimmed.offset(self._copied.size) if grown else 0
        with self._store.transaction(), log.open("rb") as file:
            if not grown:
                self._store.drop_files()
            file.seek(start)
            self._store.put_file(LOG_FILE_NAME, file.read(trimmed.offset(head.size) - start), start=start)
            for path in paths:
                if path != log and (not grown or others[path.name] != self._others[path.name]):
                    self._store.put_file(path.name, path.read_bytes())
        self._copied = head
        self._trimmed = trimmed
        self._others = others


def fetch_files(state: Path, store: CoordinatorStore) -> None:
    """Write the database's copies to the state directory, unless the local log is ahead of the copy."""
    files = store.files()
    local = signed_part(state / LOG_FILE_NAME).get(state / LOG_FILE_NAME, b"")
    copied = files.get(LOG_FILE_NAME, b"")
    if local != copied and extends(local, copied):
        return
    if not extends(copied, local):
        backup_path = state / f"{LOG_FILE_NAME}.replaced"
        while backup_path.exists():
            backup_path = backup_path.with_name(f"{backup_path.name}~")
        _log.warning("the database has a different audit log; keeping this machine's as %s", backup_path)
        write_atomic(backup_path, local, mode=0o600)
    if Trimmed.decode(copied).entries:
        for path in state.glob("audit-*"):
            if FILE_NAME_PATTERN.fullmatch(path.name):
                path.unlink()
    for name, content in files.items():
        if name == TRUST_FILE or FILE_NAME_PATTERN.fullmatch(name):
            write_atomic(state / name, content, mode=0o600)


def open_audit_log(state: Path, identity: Identity, store: CoordinatorStore, *, keep: int | None = None) -> AuditLog:
    """Return the coordinator's audit log. Call this before the trust metadata is read."""
    if not store.is_shared:
        return AuditLog(state, identity.key, identity.encoded_certificate, keep=keep)
    fetch_files(state, store)
    return SharedLog(state, identity, store, keep=keep)
