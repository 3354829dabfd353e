"""Share labels and stored readings between the tasks of one device that watch the same machines.

Each task has its own sensor process and store. The process that receives a label leaves a file in the inbox of each
other task. So the label also reaches a task whose process is restarting, or has lost its broker.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from fleetfed.shared.data.readings.recording import Stretch
from fleetfed.shared.data.readings.store import copy_store
from fleetfed.shared.errors import DataError
from fleetfed.shared.system.files import write_atomic

_log = logging.getLogger(__name__)

MAX_INBOX_LABELS: Final = 2000
"""`forget` may fill an inbox to twice this number, so that other labels cannot block it."""
_SEQUENCE_DIGITS: Final = 12


@dataclass(frozen=True, slots=True)
class LabelRelay:
    """Passes labels between tasks. A label of None asks to forget the machine.

    Attributes:
        store: this task's store.
        others: the stores of the other tasks that watch the same machines.
        abandoned: the stores of the tasks that the device has left.
    """

    store: Path
    others: tuple[Path, ...] = ()
    abandoned: tuple[Path, ...] = ()
    _received: set[Path] = field(default_factory=set, init=False)

    def send(self, machine: str, label: Stretch | None) -> bool:
        """Leave a label for each other task, and return whether that worked."""
        if label is None:
            for store in filter(Path.exists, self.abandoned):
                _log.warning("`forget` does not reach a task that the device has left. Delete %s*", store)
        max_labels = 2 * MAX_INBOX_LABELS if label is None else MAX_INBOX_LABELS
        is_complete = True
        for store in self.others:
            try:
                self._deliver(_inbox(store), json.dumps([machine, label]).encode(), max_labels)
            except OSError as error:
                _log.error("a label for machine %r does not reach %s: %s. Send it again later", machine, store, error)
                is_complete = False
        return is_complete

    def _deliver(self, inbox: Path, content: bytes, max_labels: int) -> None:
        inbox.mkdir(mode=0o700, exist_ok=True)
        waiting = _list_inbox(inbox)
        if len(waiting) >= max_labels:
            raise OSError(f"{max_labels} labels are already waiting for that task's sensor process")
        # A sequence number keeps the order even if the clock jumps. The process ID separates two concurrent senders.
        number = int(waiting[-1].name[:_SEQUENCE_DIGITS]) + 1 if waiting else 0
        write_atomic(inbox / f"{number:0{_SEQUENCE_DIGITS}}-{os.getpid()}.json", content, mode=0o600)

    def receive(self) -> Iterator[tuple[str, Stretch | None]]:
        """Yield each new label with its machine, oldest first. Until `confirm`, a restart yields them again."""
        for path in _list_inbox(_inbox(self.store)):
            if path in self._received:
                continue
            self._received.add(path)
            try:
                machine, fields = json.loads(path.read_bytes())
                label = None if fields is None else Stretch(*fields)
            except (ValueError, TypeError) as error:
                _log.error("the label in %s is corrupt: %s. Send the latest labels again", path, error)
            else:
                yield machine, label

    def confirm(self) -> None:
        """Delete the received labels, once they are stored."""
        for path in sorted(self._received):
            path.unlink(missing_ok=True)
        self._received.clear()


def _inbox(store: Path) -> Path:
    return store.with_name(f"{store.name}-labels")


def _list_inbox(inbox: Path) -> list[Path]:
    return sorted(inbox.glob("[0-9]" * _SEQUENCE_DIGITS + "-*.json"))


def inherit_readings(store: Path, sources: Iterable[Path]) -> None:
    """Start a new task with the readings and labels in the first usable store of another task."""
    for source in filter(Path.exists, sources):
        if store.exists():
            return
        try:
            copy_store(source, store)
        except (DataError, OSError) as error:
            _log.warning("this task starts without another task's readings and labels: %s", error)
