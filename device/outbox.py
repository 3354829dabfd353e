"""Store signed answers until their outcome is final, and carry quantization errors over to the next round."""

from __future__ import annotations

import logging
import struct
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Final

import numpy as np

from fleetfed.device.modes.base import Residual
from fleetfed.device.stored_records import Answer, AnswerKind, AnswerOutcome
from fleetfed.shared.errors import RemoteProtocolError, StorageError
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.system.files import Disk
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.fields import Bytes32

_log = logging.getLogger(__name__)

_DIGEST: Final = 32
_PREFIX: Final = struct.Struct("<4sI")
_MAGIC: Final = b"FFDA"
_MAX_HEADER: Final = 4096
KEPT: Final = 4
"""Updates whose outcome may be open at once. Beyond that, the oldest outcome counts as final: each file is
as large as a model."""
RESTART_REMEDY: Final = "Restart the device to discard the file"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Header:
    answer: Answer
    layout: Annotated[bytes, Length(0, _DIGEST)] = b""
    lost_values: Annotated[int, Range(0, limits.MAX_PARAMETERS)] = 0
    lost_digest: Bytes32 = field(default=bytes(_DIGEST))

    def encode(self) -> bytes:
        raw = codec.encode(self)
        prefix = _PREFIX.pack(_MAGIC, len(raw)) + raw
        return prefix + digest(prefix)


@dataclass(frozen=True, slots=True)
class _File:
    """One file: a pending answer with its quantization error, or the sum of errors if its outcome is final."""

    path: Path
    header: _Header
    start: int

    @classmethod
    def read(cls, path: Path) -> _File | None:
        """Read the header; return None if it is corrupt, or the message after it is cut off."""
        with path.open("rb") as file:
            raw = file.read(_PREFIX.size + _MAX_HEADER + _DIGEST)
        if len(raw) < _PREFIX.size:
            return None
        magic, size = _PREFIX.unpack_from(raw)
        end = _PREFIX.size + size
        if magic != _MAGIC or size > _MAX_HEADER or digest(raw[:end]) != raw[end : end + _DIGEST]:
            return None
        try:
            header = codec.decode(_Header, raw[_PREFIX.size : end], limit=_MAX_HEADER)
        except RemoteProtocolError as error:
            raise StorageError(f"cannot decode {path}: {error}. It may be from a newer FleetFed version") from error
        start = end + _DIGEST
        return cls(path, header, start) if path.stat().st_size >= start + header.answer.size else None

    @property
    def is_sum(self) -> bool:
        return self.header.answer.outcome is not AnswerOutcome.PENDING

    def now(self, known: dict[bytes, Answer]) -> Answer:
        """Return the file's answer with its current outcome; that of a sum does not change any more."""
        answer = self.header.answer
        return answer if self.is_sum else known.get(answer.plan, answer)

    def lost(self) -> Residual | None:
        """Map the quantization error into memory; return None if it is corrupt, which costs only accuracy."""
        start, size = self.start + self.header.answer.size, 4 * self.header.lost_values
        try:
            raw = np.memmap(self.path, dtype=np.uint8, mode="r", offset=start, shape=(size,))
        except ValueError:
            raw = None
        if raw is None or digest(raw.data) != self.header.lost_digest:
            _log.warning(
                "%s is corrupt. The quantization residual in it is discarded, which slightly reduces accuracy",
                self.path,
            )
            return None
        return raw.view("<f4")


class Outbox:
    """The directory of signed answers, and of quantization errors that error feedback carries to the next round.

    The file of an update holds its message and its quantization error. Error feedback carries the sum of these errors
    over all updates that are counted. While the outcome of an update is not known, its error stays in its own file, so
    that it can join or leave the sum later.

    Once the outcome of the oldest update is final, its file becomes the sum: it is written again with the whole sum and
    without the message. The rename is the commit. The header then has the final outcome, which distinguishes a sum from
    an answer.

    Any thread may call `residual`.

    Args:
        directory: the existing directory.
        disk: writes the files.
        on_corrupt: called before a corrupt file is deleted.
    """

    def __init__(self, directory: Path, *, disk: Disk, on_corrupt: Callable[[], None] = lambda: None) -> None:
        self._directory = directory
        self._disk = disk
        self._guard = threading.Lock()
        self._files: dict[bytes, _File] = {}
        for path in sorted(directory.glob("*.bin")):
            if file := _File.read(path):
                self._files[file.header.answer.plan] = file
            else:
                _log.warning("%s is corrupt and will be deleted. Its round may lack this device's update", path)
                on_corrupt()
                disk.remove(path)

    def answers(self) -> list[Answer]:
        """Return the answers that have a file, as they were when it was written."""
        return [file.header.answer for file in self._files.values()]

    def has_message(self, plan: bytes) -> bool:
        """Return whether the message of the answer to this plan is here; it goes when its error joins the sum."""
        return plan in self._files and not self._files[plan].is_sum

    def put(self, answer: Answer, *message: bytes, lost: Residual | None, layout: bytes) -> None:
        """Make a pending answer durable; the arguments are those of `DeviceStore.store_answer`."""
        header = _Header(answer=answer)
        if lost is not None:
            header = replace(header, layout=layout, lost_values=lost.size, lost_digest=digest(lost.data.cast("B")))
        path = self._directory / f"{answer.round:016d}-{answer.plan[:8].hex()}.bin"
        self._write(path, header, *message, *(() if lost is None else (lost.data.cast("B"),)))
        with self._guard:
            self._commit(path, header)

    def message(self, answer: Answer) -> bytes:
        """Return the signed message of an answer, byte for byte.

        Raises:
            StorageError: its file is corrupt.
        """
        file = self._files[answer.plan]
        with file.path.open("rb") as opened:
            opened.seek(file.start)
            message = opened.read(file.header.answer.size)
        if len(message) != answer.size:
            raise StorageError(f"{file.path} is truncated ({len(message)} of {answer.size} bytes). {RESTART_REMEDY}")
        return message

    def residual(self, layout: bytes, answers: Iterable[Answer]) -> Residual | None:
        """Return the sum of quantization errors, as `DeviceStore.residual` describes it.

        Args:
            layout: layout hash of the model card.
            answers: the known answers with their outcomes.
        """
        known = {each.plan: each for each in answers}
        with self._guard:
            counted = (file for file in self._files.values() if file.now(known).outcome is AnswerOutcome.ACCEPTED)
            return _sum(file for file in counted if file.header.layout == layout)

    def compact(self, answers: Iterable[Answer]) -> None:
        """Add the errors of counted updates to the sum, and delete files that are not needed any more.

        If the disk is too full for a new sum, all files stay until the next call.

        Args:
            answers: all known answers with their outcomes.
        """
        known = {each.plan: each for each in answers}
        latest = max((each.round for each in known.values()), default=0)
        with self._guard:
            files = sorted(self._files.values(), key=lambda file: file.header.answer.round)
            # A power cut may bring back deleted files: those older than the sum are part of it or do not count.
            after = max((at for at, file in enumerate(files) if file.is_sum), default=0)
            for file in files[:after]:
                self._remove(file)
            total, waiting = None, []
            for file in files[after:]:
                if file.is_sum:
                    total = file
                elif not _is_needed(file.now(known), file, latest):
                    self._remove(file)
                elif file.header.answer.kind is AnswerKind.UPDATE:
                    waiting.append(file)
            while waiting and (len(waiting) > KEPT or _is_final(waiting[0].now(known))):
                file = waiting.pop(0)
                answer = file.now(known)
                if answer.outcome is not AnswerOutcome.ACCEPTED:
                    self._remove(file)
                    continue
                total = self._merge(total, file, answer)
                if total is None:
                    return

    def discard(self, plans: Iterable[bytes]) -> None:
        """Delete the answers to these plans, with their quantization errors."""
        with self._guard:
            for file in [self._files[plan] for plan in plans if plan in self._files]:
                self._remove(file)

    def _merge(self, total: _File | None, file: _File, answer: Answer) -> _File | None:
        """Turn the file into the new sum; return None if the disk is full."""
        same = total is not None and total.header.layout == file.header.layout
        values = _sum((total, file) if total is not None and same else (file,))
        if values is None:
            values = np.zeros(file.header.lost_values, dtype=np.float32)
        raw = values.data.cast("B")
        header = replace(file.header, answer=replace(answer, size=0), lost_digest=digest(raw))
        try:
            self._write(file.path, header, raw)
        except OSError as error:
            self._disk.remove(file.path.with_suffix(".new"))
            _log.warning(
                "cannot compact %s: %s. Free some disk space. Until then, error feedback keeps extra files",
                self._directory,
                error,
            )
            return None
        joined = self._commit(file.path, header)
        if total is not None:
            self._remove(total)
        return joined

    def _write(self, path: Path, header: _Header, *parts: bytes | memoryview) -> None:
        self._disk.write(path.with_suffix(".new"), header.encode(), *parts)

    def _commit(self, path: Path, header: _Header) -> _File:
        self._disk.replace(path.with_suffix(".new"), path)
        self._disk.sync(self._directory)
        file = self._files[header.answer.plan] = _File(path, header, len(header.encode()))
        return file

    def _remove(self, file: _File) -> None:
        del self._files[file.header.answer.plan]
        self._disk.remove(file.path)


def _is_final(answer: Answer) -> bool:
    return answer.outcome is not AnswerOutcome.PENDING and not answer.undecided


def _is_needed(answer: Answer, file: _File, latest: int) -> bool:
    if answer.outcome is AnswerOutcome.ACCEPTED:
        return file.header.lost_values > 0
    # The latest answer may still be sent, and the device asks the gateway about those without a receipt.
    return answer.undecided or (answer.outcome is AnswerOutcome.PENDING and answer.round == latest)


def _sum(files: Iterable[_File]) -> Residual | None:
    total: Residual | None = None
    for file in files:
        lost = file.lost()
        if lost is None:
            continue
        if total is None:
            total = np.array(lost, dtype=np.float32)
        else:
            total += lost
    return total
