"""The audit log: who did what, in JSON lines that nobody can change, remove or cut off unnoticed.

The coordinator logs operators' commands, the enrolment service enrolments and revocations, each in ``audit.jsonl`` in
its state folder::

    {"entry":7,"at":"2026-12-21T09:53:00.123Z","who":"alice","what":"round.start","about":{"rounds":5},"hash":"5f3c…"}

``hash`` is the SHA-256 of the hash before it and of the line up to ``,"hash"``. ``audit.head`` beside the log has the
number of entries and the last hash, signed with the program's own key.

An entry is durable before its deed is confirmed. The head is written after the entry, so whatever follows the signed
part belongs to a deed that was never confirmed: a crash left it there, and the next `AuditLog.append` removes it. A
crash just after an entry may also undo its deed, which is logged again when it is repeated.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.files import write_atomic
from fleetfed.shared.trust.keys import SigningKey, signature_is_good

_log = logging.getLogger(__name__)

LOG: Final = "audit.jsonl"
RESTORE: Final = "coordinator.restore"
CATCH_UP: Final = "coordinator.catch_up"
"""Entries that mark a gap: a restored log lacks what was done between its backup and the restore."""
MAX_LINE: Final = 8192
"""Most bytes of an entry."""
_MAX_ABOUT: Final = 2000
_FIRST: Final = "0" * 64
"""The hash before the first entry."""
_END: Final = ',"hash":"{}"}}\n'


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditEntry:
    """One deed.

    Attributes:
        who: an operator, a device, or the user who ran a command on the program's machine.
        what: the command or event, such as ``round.start``.
        about: its arguments; bytes among them are logged as their number, and long ones are shortened.
        refused: why it was refused; empty if it was done.
        number, at: position in the log, from 1, and unix milliseconds; `AuditLog.append` sets both.
    """

    who: str
    what: str
    about: Mapping[str, object] = field(default_factory=dict)
    refused: str = ""
    number: int = 0
    at: int = 0


@dataclass(frozen=True, slots=True)
class _Head:
    """The signed part of a log: its entries, their size in bytes, and the last hash."""

    entries: int = 0
    size: int = 0
    hash: str = _FIRST

    def signed(self) -> bytes:
        return f"fleetfed/1 audit log\0{self.entries} {self.size} {self.hash}".encode()


class AuditLog:
    """The log of one program, for writing.

    Args:
        directory: state folder of the program.
        key: its signing key. A program with a new key begins a new log, and keeps the old one beside it.
    """

    def __init__(self, directory: Path, key: SigningKey) -> None:
        self._path = directory / LOG
        self._key = key

    def append(self, *entries: AuditEntry, now: int) -> None:
        """Add entries; they are durable when this returns. Without any, begin the log, or repair it after a crash.

        Call it last in the transaction that carries out the deed: the transaction also keeps other processes from
        writing at the same time.

        Raises:
            StorageError: the log cannot be written, so the deed must not be confirmed.
        """
        try:
            head, notes = self._resume(now)
            if not notes and not entries:
                return
            number, last, text = head.entries, head.hash, bytearray()
            for entry in (*notes, *entries):
                number += 1
                line = _encode(replace(entry, number=number, at=now))
                last = _hash(last, line)
                text += line + _END.format(last).encode()
            with self._path.open("ab") as file:
                if os.geteuid() == 0:
                    # A command that root runs must not lock out the service, which has a user of its own.
                    folder = self._path.parent.stat()
                    os.fchown(file.fileno(), folder.st_uid, folder.st_gid)
                file.truncate(head.size)
                file.write(text)
                file.flush()
                os.fsync(file.fileno())
            self._sign(_Head(number, head.size + len(text), last))
        except OSError as error:
            raise StorageError(f"{self._path}: {error.strerror}; what cannot be logged is not done") from error

    def _resume(self, now: int) -> tuple[_Head, list[AuditEntry]]:
        """Return the head to continue from, and entries about a new log, or about what had to be repaired."""
        size = self._path.stat().st_size if self._path.exists() else 0
        if not size and not head_of(self._path).exists():
            # The first head comes before the first entry, so that a log without one was tampered with.
            self._sign(_Head())
        try:
            head, _ = _read_head(self._path, self._key.public)
            if size < head.size:
                raise ConfigError(f"{head.size - size} bytes were cut off its end")
        except ConfigError as error:
            return self._begin_again(str(error), now)
        notes = [] if head.entries else [AuditEntry(who="fleetfed", what="log.begin")]
        if size > head.size:
            _log.warning("%s: removed an unfinished entry of %d bytes after a crash", self._path, size - head.size)
            notes.append(AuditEntry(who="fleetfed", what="log.repair", about={"bytes": size - head.size}))
        return head, notes

    def _begin_again(self, why: str, now: int) -> tuple[_Head, list[AuditEntry]]:
        old = self._path.with_stem(f"{self._path.stem}-{now}")
        for path, target in ((self._path, old), (head_of(self._path), head_of(old))):
            if path.exists():
                path.rename(target)
        _log.warning("%s cannot be continued: %s; it is now %s, and a new log begins", self._path, why, old.name)
        return self._sign(_Head()), [
            AuditEntry(who="fleetfed", what="log.begin", about={"before": old.name, "why": why})
        ]

    def _sign(self, head: _Head) -> _Head:
        table = {
            "entries": head.entries,
            "size": head.size,
            "hash": head.hash,
            "key": self._key.public.hex(),
            "signature": self._key.sign(head.signed()).hex(),
        }
        write_atomic(head_of(self._path), json.dumps(table).encode() + b"\n")
        return head


@dataclass(frozen=True, slots=True)
class AuditReport:
    """What a log says, and whether it can be believed.

    Attributes:
        entries: those that were asked for.
        count: number of all entries.
        key: public key in hex that signed the head; empty without a valid head.
        problem: the first entry that was changed, removed or cut off, or what is wrong with the head; empty if the
            log is as it was written.
        gaps: numbers of the entries before which others may be missing, because a backup was restored.
    """

    entries: tuple[AuditEntry, ...]
    count: int
    key: str
    problem: str
    gaps: tuple[int, ...] = ()


def read_log(
    path: Path, *, key: bytes | None = None, wanted: Callable[[AuditEntry], bool] = lambda entry: True
) -> AuditReport:
    """Read a log and check every entry; entries after a wrong one are still returned.

    Args:
        path: the log, with its head beside it.
        key: public key of the program that wrote it; None for the key in the head, which the caller has to compare.
        wanted: whether to return an entry.

    Raises:
        ConfigError: the log cannot be read.
    """
    if not path.exists():
        return AuditReport((), 0, "", "the log is missing: its program never ran, or somebody removed it")
    head, signer, no_head = None, "", ""
    found, problem, gaps, before = [], "", [], ""
    number, position, last = 0, 0, _FIRST
    try:
        try:
            head, signer = _read_head(path, key)
        except ConfigError as error:
            no_head = str(error)
        with path.open("rb") as file:
            # What follows the signed part is being written at this moment, or was left by a crash.
            while (head is None or position < head.size) and (line := file.readline(MAX_LINE)):
                number += 1
                position += len(line)
                entry, last, wrong = _check(line, number, last)
                problem = problem or wrong
                if entry is not None:
                    number = entry.number
                    if entry.what in (RESTORE, CATCH_UP) and before not in (RESTORE, CATCH_UP):
                        gaps.append(number)
                    before = entry.what
                    if wanted(entry):
                        found.append(entry)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    if head is not None and not problem:
        if number < head.entries:
            problem = f"entry {number + 1} is missing, and all after it: {head.entries} were signed"
        elif (number, position, last) != (head.entries, head.size, head.hash):
            problem = "entries were rewritten: they fit each other, but not the signed head"
    return AuditReport(tuple(found), number, signer, problem or no_head, tuple(gaps))


def _check(line: bytes, number: int, before: str) -> tuple[AuditEntry | None, str, str]:
    """Return the entry in a line, its hash, and what is wrong with it."""
    try:
        value = json.loads(line)
        entry = AuditEntry(
            number=int(value["entry"]),
            at=round(datetime.fromisoformat(value["at"]).timestamp() * 1000),
            who=str(value["who"]),
            what=str(value["what"]),
            about=dict(value["about"]),
            refused=str(value.get("refused", "")),
        )
        stated = str(value["hash"])
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError):
        return None, before, f"entry {number} is damaged"
    if entry.number != number:
        return entry, stated, f"entry {number} is missing: entry {entry.number} stands in its place"
    end = len(_END.format(_FIRST))
    if line[-end:] != _END.format(_hash(before, line[:-end])).encode():
        return entry, stated, f"entry {number} was changed"
    return entry, stated, ""


def _encode(entry: AuditEntry) -> bytes:
    """Return an entry's line up to its hash."""
    about = _json(entry.about)
    value = {
        "entry": entry.number,
        "at": datetime.fromtimestamp(entry.at / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "who": entry.who[:100],
        "what": entry.what[:100],
        "about": entry.about if len(about) <= _MAX_ABOUT else {"shortened": about[:_MAX_ABOUT]},
    }
    if entry.refused:
        value["refused"] = entry.refused[:100]
    return _json(value)[:-1].encode()


def _json(value: object) -> str:
    def plain(other: object) -> str:
        return f"{len(other)} bytes" if isinstance(other, bytes) else str(other)

    return json.dumps(value, separators=(",", ":"), default=plain, skipkeys=True)


def _hash(before: str, line: bytes) -> str:
    return hashlib.sha256(before.encode() + line).hexdigest()


def head_of(path: Path) -> Path:
    """Return the path of a log's signed head."""
    return path.with_suffix(".head")


def signed_part(path: Path) -> dict[Path, bytes]:
    """Return the content of a log's head, and of the log as far as that head signs it; nothing for an invalid head."""
    try:
        # The head is read first, since an entry may be added meanwhile.
        head = head_of(path).read_bytes()
        return {head_of(path): head, path: path.read_bytes()[: int(json.loads(head)["size"])]}
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return {}


def _read_head(path: Path, key: bytes | None) -> tuple[_Head, str]:
    """Return the signed head of the log at ``path``, and the key that signed it, in hex.

    Raises:
        ConfigError: it is missing, damaged, or not signed by ``key``.
        OSError: it cannot be read at present.
    """
    name = head_of(path).name
    try:
        table = json.loads(head_of(path).read_bytes())
        head = _Head(int(table["entries"]), int(table["size"]), str(table["hash"]))
        public, signature = bytes.fromhex(table["key"]), bytes.fromhex(table["signature"])
    except FileNotFoundError as error:
        raise ConfigError(f"{name}, its signed head, is missing") from error
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise ConfigError(f"{name}, its signed head, is damaged") from error
    if key is not None and public != key:
        raise ConfigError(f"{name} is signed by another key, {public.hex()}")
    if not signature_is_good(public, head.signed(), signature):
        raise ConfigError(f"the signature in {name} is wrong")
    return head, public.hex()
