"""Draw the sample of an application's inputs in memory. A thread writes it, so that nobody waits."""

from __future__ import annotations

import atexit
import logging
import os
import random
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from sqlite3 import Connection
from typing import Final

from fleetfed.device.serving import example_file, sample
from fleetfed.device.serving.sample import Limits, Offer
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.logs import warn_once

_log = logging.getLogger(__name__)

REQUEST_FILE_NAME: Final = ".keep-next-input"
"""The labeling page creates this file in the store's directory, and the application that grants it deletes it."""
_CHECK_INTERVAL_SECONDS: Final = 0.25
_REFRESH_INTERVAL_SECONDS: Final = 600.0
"""The store is read this often, because inputs expire and other processes change the sample."""
_RETRY_SECONDS: Final = 10.0
_LOCK_TIMEOUT_SECONDS: Final = 1.0
"""An application that exits waits for the last write."""

_samplers: Final[dict[str, Sampler]] = {}
_background_lock: Final = threading.Lock()
"""A fork waits for this, because its child would inherit SQLite's locks without the thread that holds them."""


def _restart_in_child() -> None:
    """Start again, so that a child neither draws its parent's ranks nor writes its parent's inputs."""
    _background_lock.release()
    for directory, inherited in _samplers.items():
        _samplers[directory] = Sampler(Path(directory))
        _samplers[directory].unsaved_limits = inherited.unsaved_limits


@atexit.register
def _write_at_exit() -> None:
    for sampler in list(_samplers.values()):
        if sampler.has_pending:
            sampler.try_flush()


os.register_at_fork(
    before=_background_lock.acquire, after_in_parent=_background_lock.release, after_in_child=_restart_in_child
)


def sampler_of(directory: str) -> Sampler:
    """Return this process's sampler for the store at an absolute path."""
    return _samplers.get(directory) or _samplers.setdefault(directory, Sampler(Path(directory)))


class Sampler:
    """One process's access to a store.

    Attributes:
        unsaved_limits: The limits that the next transaction saves. It also creates the store. None if that is done.
    """

    def __init__(self, directory: Path) -> None:
        self.unsaved_limits: dict[str, float] | None = None
        self._directory = directory
        self._request_file = str(directory / REQUEST_FILE_NAME)
        self._random = random.Random().random  # noqa: S311 - not a secret
        self._limits = Limits()
        self._threshold = 1.0
        self._checked_at = self._written_at = 0.0
        self._is_writing = False
        self._pending: list[Offer] = []
        self._pending_lock = threading.Lock()
        self._store_lock = threading.RLock()

    @contextmanager
    def transaction(self, timeout: float | None = None) -> Iterator[Connection]:
        """Open the store as `example_file.opened` does, and erase the sample's copies of deleted examples."""
        limits = self.unsaved_limits
        with example_file.opened(self._directory, limits=limits, timeout=timeout) as connection:
            self._limits = Limits.read(connection)
            yield connection
            sample.follow_examples(connection)
        if self.unsaved_limits is limits:
            self.unsaved_limits = None

    def offer(self, pack: Callable[..., tuple[bytes, bytes]], *values: object) -> str | None:
        """Return an input's key if it is kept. Only then does ``pack`` encode the input and its preview."""
        now, rank = time.time(), self._random()
        if abs(now - self._checked_at) >= _CHECK_INTERVAL_SECONDS and self._check(now):
            rank = -now
        if rank >= self._threshold:
            return None
        try:
            arrays, preview = pack(*values)
            if len(arrays) + len(preview) > self._limits.sample_bytes:
                raise ConfigError("the input is too large for the sample. Raise `sample_mib`")
        # Converting another library's tensor may raise anything.
        except Exception as error:  # noqa: BLE001
            warn_once(_log, f"{self._directory}: an offered input is not kept: {error}")
            return None
        offer = Offer(secrets.token_hex(16), now, rank, len(arrays) + len(preview), arrays, preview)
        with self._pending_lock:
            kept = self._limits.to_store([*self._pending, offer], now)
            self._pending = [each for each in (*self._pending, offer) if each in kept]
            self._threshold = min(self._threshold, self._limits.threshold(kept, now))
        self.start_writing()
        return offer.key if offer in kept else None

    def _check(self, now: float) -> bool:
        """Do what is due, and return whether a person has requested this input."""
        if self._limits.period(now) != self._limits.period(self._checked_at):
            self._threshold = 1.0
        self._checked_at = now
        if abs(now - self._written_at) >= _REFRESH_INTERVAL_SECONDS:
            self.start_writing()
        if os.access(self._request_file, os.F_OK):
            with suppress(OSError):
                os.unlink(self._request_file)
                return True
        return False

    def start_writing(self) -> None:
        """Let a thread `flush`, unless one does."""
        with self._pending_lock:
            if self._is_writing:
                return
            self._is_writing = True
        self._start(threading.Thread(target=self._write_all, name="fleetfed-sample", daemon=False))

    def _start(self, thread: threading.Thread) -> None:
        try:
            thread.start()
        except RuntimeError:
            # The process has too many threads, or is exiting.
            self._is_writing = False

    def _write_all(self) -> None:
        while self.try_flush():
            with self._pending_lock:
                if not self._pending:
                    self._is_writing = False
                    return
        retry = threading.Timer(_RETRY_SECONDS, self._retry)
        retry.daemon = True
        self._start(retry)

    def _retry(self) -> None:
        self._is_writing = False
        if self._pending or self.unsaved_limits is not None:
            self.start_writing()

    @property
    def has_pending(self) -> bool:
        """Whether a kept input is only in memory."""
        return bool(self._pending)

    def try_flush(self) -> bool:
        """Like `flush`, but wait only briefly, and return whether it worked."""
        self._written_at = time.time()
        try:
            with self._store_lock, _background_lock:
                self.flush(_LOCK_TIMEOUT_SECONDS)
        # No fault of the store may reach the application.
        except Exception as error:  # noqa: BLE001
            warn_once(_log, f"offered inputs wait in memory: {error}")
            return False
        return True

    def flush(self, timeout: float | None = None) -> None:
        """Write the kept inputs that are still in memory. Raise `StorageError` if that fails."""
        with self._store_lock:
            written, now = self._pending, time.time()
            with self.transaction(timeout) as connection:
                threshold = sample.update(connection, written, now)
            keys = {offer.key for offer in written}
            with self._pending_lock:
                self._pending = [offer for offer in self._pending if offer.key not in keys]
                if self._limits.period(now) == self._limits.period(time.time()):
                    self._threshold = threshold

    @contextmanager
    def forgetting(self, since: float, before: float) -> Iterator[Connection]:
        """Open a transaction that deletes the inputs of a time, whether they are stored or still in memory."""
        with self._store_lock:
            with self._pending_lock:
                self._pending = [offer for offer in self._pending if not since <= offer.time < before]
            with self.transaction() as connection:
                connection.execute("DELETE FROM offers WHERE time >= ? AND time < ?", (since, before))
                yield connection

    def expire(self, connection: Connection) -> None:
        """Delete the expired examples and inputs."""
        example_file.expire(connection, time.time())
        self._threshold = sample.update(connection, (), time.time())
