"""The audit log: who did what, in JSON lines with a hash chain and a signed head.

The coordinator logs operators' commands, and the enrollment service logs enrollments and revocations. Each writes
``audit.jsonl`` in its state directory::

    {"entry":7,"at":"2026-12-21T09:53:00.123Z","who":"alice","what":"round.start","about":{"rounds":5},"hash":"5f3c…"}

``hash`` is the SHA-256 of the previous entry's hash and of this line up to ``,"hash"``. The *head*, in the file
``audit.head`` next to the log, holds the number of entries and the last hash. It is signed with the service's own key,
and includes that key's certificate.

An old head is still validly signed, so a signature does not show that a log was truncated. An *anchor* does: a copy of
a head that is kept outside the directory. A service keeps its last head in memory. The coordinator also puts it in its
retained status on the broker, and `fleetfed audit --anchors` saves further copies. A service that finds missing entries
logs `BROKEN_EVENT`.

An entry is durable before its action is confirmed. The head is written after the entry. So anything after the signed
part was left by a crash and never confirmed, and the next `AuditLog.append` removes it. A crash just after an entry may
also roll back the logged action. If the action is then repeated, it is logged twice.

With a retention setting, the service logs `TRIM_EVENT` and then replaces the oldest entries by one line that states
their number, size and last hash. Numbers and sizes still count from the first entry ever, so heads and anchors stay
valid.
"""

from __future__ import annotations

import asyncio
import getpass
import hashlib
import json
import logging
import os
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from fleetfed.shared.clock import Milliseconds, format_time
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError, StorageError
from fleetfed.shared.system.files import private_opener, write_atomic
from fleetfed.shared.trust.keys import SigningKey, is_valid_signature

_log = logging.getLogger(__name__)

LOG_FILE_NAME: Final = "audit.jsonl"
FILE_NAME_PATTERN: Final = re.compile(r"audit(-[0-9]+)?\.(jsonl|head)")
"""The names of the current log, the earlier logs, and their heads."""
RESTORE_EVENT: Final = "coordinator.restore"
CATCH_UP_EVENT: Final = "coordinator.catch_up"
"""Entries that mark a gap: a restored log lacks what was done between its backup and the restore."""
BEGIN_EVENT: Final = "log.begin"
BROKEN_EVENT: Final = "log.broken"
"""Records that the service found its log corrupt, or shorter than an anchor."""
TRIM_EVENT: Final = "log.trim"
"""This entry announces that the oldest entries are deleted. A trimmed log without this entry fails verification."""
MAX_LINE_BYTES: Final = 8192
_CHECK_INTERVAL_SECONDS: Final = 30.0
_MAX_ENTRY_DETAILS_CHARS: Final = 2000
_INITIAL_HASH: Final = "0" * 64
"""The hash before the first entry."""
_LINE_END_TEMPLATE: Final = ',"hash":"{}"}}\n'
_TRIMMED_LINE_PATTERN: Final = re.compile(rb'{"trimmed":([0-9]{1,15}),"size":([0-9]{1,15}),"hash":"([0-9a-f]{64})"}\n')


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditEntry:
    """One logged action.

    Attributes:
        who: an operator, a device, or the user who ran a command on the service's machine.
        what: the command or event, such as ``round.start``.
        about: the command's arguments. A bytes value is logged as its length, and long arguments are shortened.
        rejected: why the command was rejected; empty if it was executed.
        number: the entry's position in the log, from 1. `AuditLog.append` sets it.
        at: the time in unix milliseconds. `AuditLog.append` sets it.
    """

    who: str
    what: str
    about: Mapping[str, object] = field(default_factory=dict)
    rejected: str = ""
    number: int = 0
    at: Milliseconds = 0


@dataclass(frozen=True, slots=True)
class Head:
    """The signed part of a log.

    Attributes:
        entries, size, hash: the number of entries, their size in bytes, and the last hash.
        at: when the head was signed, in unix milliseconds.
        key, certificate: the signer's public key, and its encoded certificate, which is not verified here.
    """

    entries: int = 0
    size: int = 0
    hash: str = _INITIAL_HASH
    at: Milliseconds = 0
    key: bytes = b""
    certificate: bytes = b""

    def signed_bytes(self) -> bytes:
        """Return the bytes that the signature covers."""
        return f"fleetfed/1 audit log\0{self.entries} {self.size} {self.hash} {self.at}".encode()

    @classmethod
    def decode(cls, data: bytes, name: str) -> Head:
        """Parse the content of the file ``name``, and verify its signature with the key in it.

        Raises:
            ConfigError: it is corrupt, or its signature is wrong.
        """
        try:
            table = json.loads(data)
            key, certificate, signature = (
                bytes.fromhex(table[field_name]) for field_name in ("key", "certificate", "signature")
            )
            head = cls(
                int(table["entries"]), int(table["size"]), str(table["hash"]), int(table["at"]), key, certificate
            )
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
            raise ConfigError(f"{name} is corrupt: it is not a valid signed audit log head") from error
        if not is_valid_signature(key, head.signed_bytes(), signature):
            raise ConfigError(f"the signature in {name} is invalid")
        return head


@dataclass(frozen=True, slots=True)
class Trimmed:
    """The entries that retention has deleted from a log: their count, their size in bytes, and the last hash."""

    entries: int = 0
    size: int = 0
    hash: str = _INITIAL_HASH

    @classmethod
    def decode(cls, log: bytes) -> Trimmed:
        """Parse the start of a log file. Only `read_log` verifies it."""
        match = _TRIMMED_LINE_PATTERN.match(log)
        return cls(int(match[1]), int(match[2]), match[3].decode()) if match else cls()

    @classmethod
    def read(cls, path: Path) -> Trimmed:
        """Parse the first line of the log at ``path``. A missing log counts as untrimmed."""
        with suppress(FileNotFoundError), path.open("rb") as file:
            return cls.decode(file.readline(MAX_LINE_BYTES))
        return cls()

    def line(self) -> bytes:
        """Return the line that takes the place of these entries."""
        table = {"trimmed": self.entries, "size": self.size, "hash": self.hash}
        return f"{_json(table)}\n".encode() if self.entries else b""

    def offset(self, size: int) -> int:
        """Convert a `Head.size`, which includes deleted entries, to a file offset."""
        return max(0, size - self.size) + len(self.line())


def current_user() -> str:
    """Return the user who runs this command. Under `sudo`, this is the invoking user."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):
        return f"uid {os.getuid()}"


class AuditLog:
    """The writer of one service's audit log.

    Args:
        directory: the service's state directory.
        key: the service's signing key. A service with a new key begins a new log, and keeps the old one next to it.
        certificate: the encoded certificate of ``key``. It lets a reader verify the log after the key is replaced.
        keep: once the log exceeds twice this many entries, it is trimmed to the latest ``keep``. None keeps all.

    Attributes:
        anchor: the content of the last head that this object read or wrote; empty before the first `append`.
    """

    def __init__(self, directory: Path, key: SigningKey, certificate: bytes = b"", *, keep: int | None = None) -> None:
        self._path = directory / LOG_FILE_NAME
        self._key = key
        self._certificate = certificate
        self._keep = keep
        self.anchor = b""

    def files(self) -> list[Path]:
        """Return the current log, the earlier logs, and their heads."""
        return sorted(path for path in self._path.parent.iterdir() if FILE_NAME_PATTERN.fullmatch(path.name))

    def append(self, *entries: AuditEntry, now: Milliseconds, anchor: bytes = b"") -> None:
        """Add entries; they are durable when this returns. Without any, only begin, check or repair the log.

        Call it last in the transaction that performs the action. The transaction also keeps other processes from
        writing at the same time.

        Args:
            entries: the entries to add.
            now: unix milliseconds.
            anchor: an earlier `anchor` to check the log against, in addition to this object's own.

        Raises:
            StorageError: the log cannot be written, so the action must not be confirmed.
            RemoteProtocolError: ``anchor`` is not a head that this key signed. Nothing was written.
        """
        if anchor:
            self._verify_anchor(anchor)
        try:
            head, notes = self._resume(now, anchor)
            if notes or entries:
                head = self._write(head, (*notes, *entries), now)
            if self._keep is not None and head.entries - Trimmed.read(self._path).entries > 2 * self._keep:
                self._trim(head, head.entries - self._keep, now)
        except OSError as error:
            raise StorageError(
                f"{self._path}: {error.strerror}; the action was not performed because it could not be logged"
            ) from error

    def _write(self, head: Head, entries: Iterable[AuditEntry], now: Milliseconds) -> Head:
        number = head.entries
        last_hash = head.hash
        text = bytearray()
        for entry in entries:
            number += 1
            line = _encode(replace(entry, number=number, at=now))
            last_hash = _hash(last_hash, line)
            text += line + _LINE_END_TEMPLATE.format(last_hash).encode()
        with open(self._path, "ab", opener=private_opener) as file:
            self._set_owner()
            file.truncate(Trimmed.read(self._path).offset(head.size))
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        return self._sign(Head(number, head.size + len(text), last_hash, now))

    def _set_owner(self) -> None:
        # A command that root runs must not lock out the service, which runs as its own user.
        if os.geteuid() == 0:
            directory = self._path.parent.stat()
            os.lchown(self._path, directory.st_uid, directory.st_gid)

    def _trim(self, head: Head, count: int, now: Milliseconds) -> None:
        """Delete the entries up to number ``count``. A log that was tampered with is kept intact, as evidence."""
        if problem := read_log(self._path, entry_filter=lambda entry: False).problem:
            self._write(*self._start_new_log(now, problem=problem), now)
            return
        last_deleted, *retained_lines = self._path.read_bytes().splitlines(keepends=True)[count - head.entries - 1 :]
        trimmed = Trimmed(count, head.size - sum(map(len, retained_lines)), json.loads(last_deleted)["hash"])
        self._write(head, [AuditEntry(who="fleetfed", what=TRIM_EVENT, about=asdict(trimmed))], now)
        # Delete the earlier logs too: they are even older, and the only entry that refers to them is being trimmed.
        for path in self.files():
            if path.stem != self._path.stem:
                path.unlink()
        retained = self._path.read_bytes()[Trimmed.read(self._path).offset(trimmed.size) :]
        write_atomic(self._path, trimmed.line(), retained, mode=0o600)
        self._set_owner()

    def _verify_anchor(self, anchor: bytes) -> None:
        try:
            key = Head.decode(anchor, "the anchor").key
        except ConfigError as error:
            raise RemoteProtocolError(RejectReason.BAD_SIGNATURE, str(error)) from error
        if key != self._key.public:
            raise RemoteProtocolError(RejectReason.WRONG_SENDER, "the anchor was signed with a different key")

    def _resume(self, now: Milliseconds, anchor: bytes) -> tuple[Head, list[AuditEntry]]:
        """Return the head to continue from, and any entries that record a new log, a repair or tampering."""
        anchors = {self.anchor, anchor} - {b""}
        size = self._path.stat().st_size if self._path.exists() else 0
        if not size and not head_of(self._path).exists():
            # Write a head before the first entry. A log without a head is then a sure sign of tampering.
            self._sign(Head())
        try:
            head, head_bytes = _read_head(self._path)
            trimmed = Trimmed.read(self._path)
            end = trimmed.offset(head.size)
            if size < end:
                raise ConfigError(f"the log was truncated by {end - size} bytes")
            # Verify the trim line first. If it were forged, the repair below would delete signed entries.
            if trimmed.entries and size > end and missing_entries(self._path, head, head):
                raise ConfigError("the log's first line was changed")
        except ConfigError as error:
            return self._start_new_log(now, problem=str(error))
        if head.key != self._key.public:
            # After a real key change, this object has no anchor yet. If it has one, someone replaced the head.
            return self._start_new_log(
                now, old=head, problem="the log's head was signed by another key" if self.anchor else ""
            )
        notes = [] if head.entries else [AuditEntry(who="fleetfed", what=BEGIN_EVENT)]
        if size > end:
            _log.warning("%s: removed an unfinished entry of %d bytes after a crash", self._path, size - end)
            notes.append(AuditEntry(who="fleetfed", what="log.repair", about={"bytes": size - end}))
        for other_anchor in anchors - {head_bytes}:
            earlier = Head.decode(other_anchor, "the anchor")
            if (problem := missing_entries(self._path, head, earlier)) and not self._was_restored(since=earlier.at):
                notes.append(self._report_tampering(problem))
        if not notes:
            # Re-encode the head instead of using the file's bytes. Those could be padded without the key, until the
            # anchor no longer fits in a status message.
            self.anchor = self._encode_head(head)
        return head, notes

    def _was_restored(self, *, since: Milliseconds) -> bool:
        report = read_log(self._path, entry_filter=lambda entry: False)
        return not report.problem and any(
            entry.what == RESTORE_EVENT and entry.at >= since for entry in report.maintenance_entries
        )

    def _start_new_log(
        self, now: Milliseconds, *, problem: str, old: Head | None = None
    ) -> tuple[Head, list[AuditEntry]]:
        """Rename the log, because of a ``problem``, or because another key signed its ``old`` head."""
        archive_path = self._path.with_stem(f"{self._path.stem}-{now}")
        for path, target in ((self._path, archive_path), (head_of(self._path), head_of(archive_path))):
            if path.exists():
                path.rename(target)
        _log.warning(
            "renamed %s to %s and started a new log: %s",
            self._path,
            archive_path.name,
            problem or "the key has changed",
        )
        about = {"before": archive_path.name} | ({} if old is None else {"key": old.key.hex(), "hash": old.hash})
        begin = AuditEntry(who="fleetfed", what=BEGIN_EVENT, about=about)
        return self._sign(Head()), [begin, self._report_tampering(problem)] if problem else [begin]

    def _report_tampering(self, problem: str) -> AuditEntry:
        _log.error("%s was modified outside this service: %s. Run `fleetfed audit`", self._path, problem)
        return AuditEntry(who="fleetfed", what=BROKEN_EVENT, about={"why": problem})

    def _sign(self, head: Head) -> Head:
        head_bytes = self._encode_head(head)
        write_atomic(head_of(self._path), head_bytes)
        if head.entries:
            self.anchor = head_bytes
        return head

    def _encode_head(self, head: Head) -> bytes:
        table = {
            "entries": head.entries,
            "size": head.size,
            "hash": head.hash,
            "at": head.at,
            "key": self._key.public.hex(),
            "certificate": self._certificate.hex(),
            "signature": self._key.sign(head.signed_bytes()).hex(),
        }
        return json.dumps(table).encode() + b"\n"


async def watch_log(check: Callable[[], Awaitable[None]]) -> None:
    """Await ``check`` at intervals, so that a truncated log is detected even if no entry follows."""
    while True:
        try:
            await check()
        except StorageError as error:
            _log.error("cannot check the audit log: %s", error)
        await asyncio.sleep(_CHECK_INTERVAL_SECONDS)


def missing_entries(path: Path, head: Head, earlier: Head) -> str:
    """Describe what a log with this ``head`` has lost since an ``earlier`` head; empty if it lost nothing.

    Raises:
        OSError: the log cannot be read.
    """
    if not earlier.entries:
        return ""
    end = _LINE_END_TEMPLATE.format(earlier.hash).encode()
    trimmed = Trimmed.read(path)
    if earlier.size < trimmed.size + len(end):
        return f"the anchor of {format_time(earlier.at)} is older than the entries that `keep_audit` keeps"
    if earlier.size <= head.size:
        with path.open("rb") as file:
            file.seek(trimmed.offset(earlier.size) - len(end))
            if file.read(len(end)) == end:
                return ""
    return (
        f"entries were removed: on {format_time(earlier.at)} the log had {earlier.entries} entries, and the last of "
        "them is gone"
    )


@dataclass(frozen=True, slots=True)
class AuditReport:
    """The entries of a log, and the result of verifying it.

    Attributes:
        entries: the entries that passed the filter.
        count: number of all entries.
        head: the log's head, or None if it has no valid one.
        problem: describes the first changed, removed or truncated entry, or an invalid head; empty if the log is
            intact.
        gaps: the entry numbers at which a backup was restored. Entries may be missing just before each.
        maintenance_entries: the entries `BEGIN_EVENT`, `BROKEN_EVENT`, `RESTORE_EVENT` and `TRIM_EVENT`, regardless of
            the filter.
        trimmed: number of the oldest entries that retention has deleted.
    """

    entries: tuple[AuditEntry, ...]
    count: int
    head: Head | None
    problem: str
    gaps: tuple[int, ...] = ()
    maintenance_entries: tuple[AuditEntry, ...] = ()
    trimmed: int = 0

    @property
    def key(self) -> str:
        """The public key that signed the head, in hex; empty without a valid head."""
        return self.head.key.hex() if self.head else ""


def read_log(
    path: Path, *, key: bytes | None = None, entry_filter: Callable[[AuditEntry], bool] = lambda entry: True
) -> AuditReport:
    """Read a log and check every entry; entries after a wrong one are still returned.

    Args:
        path: the log, with its head next to it.
        key: public key of the service that wrote the log. None accepts the head's key, which the caller must check.
        entry_filter: whether to return an entry.

    Raises:
        ConfigError: the log cannot be read.
    """
    if not path.exists():
        return AuditReport((), 0, None, "the log is missing: either the service never ran or the log was deleted")
    head = None
    head_problem = ""
    maintenance_entries = []
    entries = []
    problem = ""
    gaps = []
    previous_event = ""
    try:
        try:
            stored_head, _ = _read_head(path)
            if key not in (None, stored_head.key):
                raise ConfigError(f"{head_of(path).name} is signed with a different key ({stored_head.key.hex()})")
            head = stored_head
        except ConfigError as error:
            head_problem = str(error)
        with path.open("rb") as file:
            trimmed = Trimmed.decode(file.readline(MAX_LINE_BYTES))
            file.seek(len(trimmed.line()))
            number = trimmed.entries
            position = trimmed.size
            last_hash = trimmed.hash
            # What follows the signed part is being written at this moment, or was left by a crash.
            while (head is None or position < head.size) and (line := file.readline(MAX_LINE_BYTES)):
                number += 1
                position += len(line)
                entry, last_hash, line_problem = _check_line(line, number, last_hash)
                problem = problem or line_problem
                if entry is not None:
                    number = entry.number
                    # An operator can send a command of any name, so a rejected entry must not count as an event.
                    event = "" if entry.rejected else entry.what
                    if event in (RESTORE_EVENT, CATCH_UP_EVENT) and previous_event not in (
                        RESTORE_EVENT,
                        CATCH_UP_EVENT,
                    ):
                        gaps.append(number)
                    previous_event = event
                    if event in (BEGIN_EVENT, BROKEN_EVENT, RESTORE_EVENT, TRIM_EVENT):
                        maintenance_entries.append(entry)
                    if entry_filter(entry):
                        entries.append(entry)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    if head is not None and not problem:
        problem = _compare(head, Head(number, position, last_hash))
    if trimmed.entries and not any(
        logged.what == TRIM_EVENT and logged.about == asdict(trimmed) for logged in maintenance_entries
    ):
        problem = problem or f"the first {trimmed.entries} entries were removed, but not by the service"
    return AuditReport(
        tuple(entries), number, head, problem or head_problem, tuple(gaps), tuple(maintenance_entries), trimmed.entries
    )


def _compare(head: Head, actual: Head) -> str:
    """Describe how the end of a log differs from its signed head."""
    if actual.entries < head.entries:
        return (
            f"entry {actual.entries + 1} is missing, along with all later ones; the signed head covers {head.entries} "
            "entries"
        )
    if (actual.entries, actual.size, actual.hash) != (head.entries, head.size, head.hash):
        return "entries were rewritten: their hash chain is intact, but it does not match the signed head"
    return ""


def _check_line(line: bytes, number: int, previous_hash: str) -> tuple[AuditEntry | None, str, str]:
    """Return the entry in a line, its hash, and what is wrong with it."""
    try:
        value = json.loads(line)
        entry = AuditEntry(
            number=int(value["entry"]),
            at=round(datetime.fromisoformat(value["at"]).timestamp() * 1000),
            who=str(value["who"]),
            what=str(value["what"]),
            about=dict(value["about"]),
            rejected=str(value.get("rejected", "")),
        )
        stored_hash = str(value["hash"])
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError):
        return None, previous_hash, f"entry {number} is corrupt"
    if entry.number != number:
        return entry, stored_hash, f"entry {number} is missing: found entry {entry.number} in its place"
    suffix_length = len(_LINE_END_TEMPLATE.format(_INITIAL_HASH))
    if line[-suffix_length:] != _LINE_END_TEMPLATE.format(_hash(previous_hash, line[:-suffix_length])).encode():
        return entry, stored_hash, f"entry {number} was changed"
    return entry, stored_hash, ""


def _encode(entry: AuditEntry) -> bytes:
    """Return an entry's line up to its hash."""
    about = _json(entry.about)
    value = {
        "entry": entry.number,
        "at": datetime.fromtimestamp(entry.at / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "who": entry.who[:100],
        "what": entry.what[:100],
        "about": entry.about
        if len(about) <= _MAX_ENTRY_DETAILS_CHARS
        else {"shortened": about[:_MAX_ENTRY_DETAILS_CHARS]},
    }
    if entry.rejected:
        value["rejected"] = entry.rejected[:100]
    return _json(value)[:-1].encode()


def _json(value: object) -> str:
    def to_text(other: object) -> str:
        return f"{len(other)} bytes" if isinstance(other, bytes) else str(other)

    return json.dumps(value, separators=(",", ":"), default=to_text, skipkeys=True)


def _hash(previous_hash: str, line: bytes) -> str:
    return hashlib.sha256(previous_hash.encode() + line).hexdigest()


def head_of(path: Path) -> Path:
    """Return the path of a log's signed head."""
    return path.with_suffix(".head")


def signed_part(path: Path) -> dict[Path, bytes]:
    """Return the bytes of a log's head and of the entries that it covers, by path; empty for an invalid head."""
    try:
        # The head is read first, since an entry may be added meanwhile.
        head = head_of(path).read_bytes()
        log = path.read_bytes()
        return {head_of(path): head, path: log[: Trimmed.decode(log).offset(int(json.loads(head)["size"]))]}
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return {}


def extends(log: bytes, earlier: bytes) -> bool:
    """Return whether one copy of a log equals or extends an ``earlier`` one, as far as retention has kept both."""
    log_trimmed = Trimmed.decode(log)
    earlier_trimmed = Trimmed.decode(earlier)
    start = max(log_trimmed.size, earlier_trimmed.size)
    return log[log_trimmed.offset(start) :].startswith(earlier[earlier_trimmed.offset(start) :])


def _read_head(path: Path) -> tuple[Head, bytes]:
    """Return the signed head of the log at ``path``, and the content of its file.

    Raises:
        ConfigError: the head is missing, or `Head.decode` rejects it.
        OSError: it cannot be read at present.
    """
    file = head_of(path)
    try:
        data = file.read_bytes()
    except FileNotFoundError as error:
        raise ConfigError(f"the log's signed head, {file.name}, is missing") from error
    try:
        return Head.decode(data, file.name), data
    except ConfigError as error:
        remedy = "Find out who changed that file, and compare the log with a backup. The service will start a new log"
        raise ConfigError(f"{error}. {remedy}") from error
