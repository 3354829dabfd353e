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

_DIGEST_BYTES: Final = 32
_PREFIX_STRUCT: Final = struct.Struct("<4sI")
_MAGIC: Final = b"FFDA"
_MAX_HEADER_BYTES: Final = 4096
MAX_KEPT_UPDATES: Final = 4
"""Limits the updates without a receipt, because each file may be as large as a model."""
RESTART_REMEDY: Final = "Restart the device to discard the file"


@dataclass(frozen=True, slots=True)
class _AnswerFile:
    """One file: a header with the pending answer, then the signed message at offset ``start``."""

    path: Path
    answer: Answer
    start: int

    @classmethod
    def read(cls, path: Path) -> _AnswerFile | None:
        """Read the header; return None if it is corrupt or not understood, or if the message is cut off."""
        with path.open("rb") as file:
            raw = file.read(_PREFIX_STRUCT.size + _MAX_HEADER_BYTES + _DIGEST_BYTES)
        if len(raw) < _PREFIX_STRUCT.size:
            return None
        magic, size = _PREFIX_STRUCT.unpack_from(raw)
        end = _PREFIX_STRUCT.size + size
        if magic != _MAGIC or size > _MAX_HEADER_BYTES or digest(raw[:end]) != raw[end : end + _DIGEST_BYTES]:
            return None
        try:
            answer = codec.decode(Answer, raw[_PREFIX_STRUCT.size : end], limit=_MAX_HEADER_BYTES)
        except RemoteProtocolError:
            return None
        start = end + _DIGEST_BYTES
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
        self._files: dict[bytes, _AnswerFile] = {}
        for path in sorted(directory.glob("*.bin")):
            if file := _AnswerFile.read(path):
                self._files[file.answer.plan] = file
            else:
                _log.warning(
                    "%s is corrupt or from a newer version, and is deleted. Its round may lack the update", path
                )
                on_corrupt()
                disk.remove(path)

    def answers(self) -> list[Answer]:
        """Return the answers that have a file. Their outcomes are still pending, because files are not updated."""
        return [file.answer for file in self._files.values()]

    def has_message(self, plan: bytes) -> bool:
        """Return whether the message of the answer to this plan is here."""
        return plan in self._files

    def put(self, answer: Answer, *message: bytes) -> None:
        """Make a pending answer durable, with the parts of its signed message. The rename is the commit."""
        raw = codec.encode(answer)
        header = _PREFIX_STRUCT.pack(_MAGIC, len(raw)) + raw
        path = self._directory / f"{answer.round:016d}-{answer.plan[:8].hex()}.bin"
        self._disk.write(path.with_suffix(".new"), header + digest(header), *message)
        self._disk.replace(path.with_suffix(".new"), path)
        self._disk.sync(self._directory)
        self._files[answer.plan] = _AnswerFile(path, answer, len(header) + _DIGEST_BYTES)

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
        latest = max((answer.round for answer in answers), default=0)
        needed = [answer for answer in answers if _is_needed(answer, latest)]
        updates = [answer for answer in needed if answer.kind is AnswerKind.UPDATE]
        updates.sort(key=lambda answer: answer.round)
        surplus = updates[:-MAX_KEPT_UPDATES]
        kept_plans = {answer.plan for answer in needed if answer not in surplus}
        self.discard([plan for plan in self._files if plan not in kept_plans])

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
