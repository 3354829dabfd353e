"""Store signed answers for as long as the device may have to send them again."""

from __future__ import annotations

import logging
import struct
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fleetfed.device.storage.records import Answer, AnswerKind, AnswerOutcome
from fleetfed.shared.errors import RemoteProtocolError, StorageError
from fleetfed.shared.system.files import Disk
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import digest

_log = logging.getLogger(__name__)

_DIGEST: Final = 32
_PREFIX: Final = struct.Struct("<4sI")
_MAGIC: Final = b"FFDA"
_MAX_HEADER: Final = 4096
KEPT: Final = 4
"""The most updates without a receipt that are kept. Each file may be as large as a model."""
RESTART_REMEDY: Final = "Restart the device to discard the file"


@dataclass(frozen=True, slots=True)
class _File:
    """One file: a header with the pending answer, then the signed message from the byte ``start`` on."""

    path: Path
    answer: Answer
    start: int

    @classmethod
    def read(cls, path: Path) -> _File | None:
        """Read the header; return None if it is corrupt or not understood, or if the message is cut off."""
        with path.open("rb") as file:
            raw = file.read(_PREFIX.size + _MAX_HEADER + _DIGEST)
        if len(raw) < _PREFIX.size:
            return None
        magic, size = _PREFIX.unpack_from(raw)
        end = _PREFIX.size + size
        if magic != _MAGIC or size > _MAX_HEADER or digest(raw[:end]) != raw[end : end + _DIGEST]:
            return None
        try:
            answer = codec.decode(Answer, raw[_PREFIX.size : end], limit=_MAX_HEADER)
        except RemoteProtocolError:
            return None
        start = end + _DIGEST
        return cls(path, answer, start) if path.stat().st_size >= start + answer.size else None


class Outbox:
    """The directory of signed answers, with one file for each.

    Args:
        directory: the existing directory.
        disk: writes the files.
        on_corrupt: called before a corrupt file is deleted.
    """

    def __init__(self, directory: Path, *, disk: Disk, on_corrupt: Callable[[], None] = lambda: None) -> None:
        self._directory = directory
        self._disk = disk
        self._files: dict[bytes, _File] = {}
        for path in sorted(directory.glob("*.bin")):
            if file := _File.read(path):
                self._files[file.answer.plan] = file
            else:
                _log.warning(
                    "%s is corrupt or from a newer version, and is deleted. Its round may lack the update", path
                )
                on_corrupt()
                disk.remove(path)

    def answers(self) -> list[Answer]:
        """Return the answers that have a file, as they were when it was written."""
        return [file.answer for file in self._files.values()]

    def has_message(self, plan: bytes) -> bool:
        """Return whether the message of the answer to this plan is here."""
        return plan in self._files

    def put(self, answer: Answer, *message: bytes) -> None:
        """Make a pending answer durable, with the parts of its signed message. The rename is the commit."""
        raw = codec.encode(answer)
        header = _PREFIX.pack(_MAGIC, len(raw)) + raw
        path = self._directory / f"{answer.round:016d}-{answer.plan[:8].hex()}.bin"
        self._disk.write(path.with_suffix(".new"), header + digest(header), *message)
        self._disk.replace(path.with_suffix(".new"), path)
        self._disk.sync(self._directory)
        self._files[answer.plan] = _File(path, answer, len(header) + _DIGEST)

    def message(self, answer: Answer) -> bytes:
        """Return the signed message of an answer, byte for byte.

        Raises:
            StorageError: its file is corrupt.
        """
        file = self._files[answer.plan]
        with file.path.open("rb") as opened:
            opened.seek(file.start)
            message = opened.read(file.answer.size)
        if len(message) != answer.size:
            raise StorageError(f"{file.path} is truncated ({len(message)} of {answer.size} bytes). {RESTART_REMEDY}")
        return message

    def compact(self, answers: Sequence[Answer]) -> None:
        """Delete the files that are not needed any more.

        Args:
            answers: all known answers with their outcomes, including those that have a file.
        """
        latest = max((each.round for each in answers), default=0)
        needed = [each for each in answers if _is_needed(each, latest)]
        updates = [each for each in needed if each.kind is AnswerKind.UPDATE]
        updates.sort(key=lambda each: each.round)
        surplus = updates[:-KEPT]
        kept = {each.plan for each in needed if each not in surplus}
        self.discard([plan for plan in self._files if plan not in kept])

    def discard(self, plans: Iterable[bytes]) -> None:
        """Delete the answers to these plans."""
        for plan in plans:
            if file := self._files.pop(plan, None):
                self._disk.remove(file.path)


def _is_needed(answer: Answer, latest: int) -> bool:
    if answer.outcome is AnswerOutcome.ACCEPTED:
        return False
    # The latest answer may still be sent, and the device asks the gateway about those without a receipt.
    return answer.undecided or (answer.outcome is AnswerOutcome.PENDING and answer.round == latest)
