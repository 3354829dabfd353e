"""Run the command ``release.on_model``, which notifies an application of a new model."""

from __future__ import annotations

import logging
import os
import select
import signal
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from fleetfed.shared.system.logs import make_thread

_log = logging.getLogger(__name__)

_MAX_OUTPUT: Final = 2000
"""Characters of a command's output that are logged: the last ones, which show how it ended."""
_LOOK: Final = 0.1
"""Seconds between two checks of a command that closed its output, or left it to another program."""


class ModelCommand:
    """Runs the command ``on_model``, in a separate thread.

    One command runs at a time; of the calls that wait, only the latest counts.

    Args:
        words: the program, found by PATH, and its arguments; there is no shell, so nothing is expanded.
        seconds: time limit; then the command and the processes that it started are killed.
    """

    def __init__(self, words: tuple[str, ...], seconds: float) -> None:
        self._words = words
        self._seconds = seconds
        self._guard = threading.Lock()
        self._next: tuple[Mapping[str, str], Callable[[], object]] | None = None
        self._running = False

    @property
    def is_running(self) -> bool:
        """Whether the command runs, or is about to."""
        return self._running

    def run(self, variables: Mapping[str, str], done: Callable[[], object]) -> None:
        """Run the command in the background, in place of an earlier call that still waits.

        Args:
            variables: added to the environment.
            done: called when the command ended, with or without success.
        """
        with self._guard:
            self._next = variables, done
            if not self._running:
                self._running = True
                make_thread(self._work, name="on_model").start()

    def _work(self) -> None:
        while True:
            with self._guard:
                if self._next is None:
                    self._running = False
                    return
                (variables, done), self._next = self._next, None
            try:
                self._execute(variables)
            except OSError as error:
                _log.error("on_model: cannot run %s: %s", self._words[0], error.strerror)
            done()

    def _execute(self, variables: Mapping[str, str]) -> None:
        reading, writing = os.pipe()
        try:
            try:
                # `subprocess` cannot unblock signals: the command would inherit those that this process blocks, and
                # could not be stopped with them.
                child = os.posix_spawnp(
                    self._words[0],
                    self._words,
                    {**os.environ, **variables},
                    file_actions=[
                        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                        (os.POSIX_SPAWN_DUP2, writing, 1),
                        (os.POSIX_SPAWN_DUP2, writing, 2),
                    ],
                    setpgroup=0,
                    setsigmask=[],
                )
            finally:
                os.close(writing)
            status, output = self._follow(child, reading)
        finally:
            os.close(reading)
        text = output.decode(errors="replace").strip()[-_MAX_OUTPUT:]
        how = "done" if status == 0 else f"ended by signal {-status}" if status < 0 else f"exit status {status}"
        _log.log(logging.WARNING if status else logging.INFO, "on_model: %s%s", how, f": {text}" if text else "")

    def _follow(self, child: int, reading: int) -> tuple[int, bytes]:
        """Read the output of a process until it ends or its time is up; return its exit status and its last output."""
        deadline = time.monotonic() + self._seconds
        output = b""
        open_ = True
        while True:
            ended, status = os.waitpid(child, os.WNOHANG)
            # After its end, all output is in the pipe and is read without waiting. It may close its output before.
            while select.select([reading] if open_ else [], [], [], 0 if ended else _LOOK)[0]:
                part = os.read(reading, 1 << 16)
                open_ = bool(part)
                output = (output + part)[-4 * _MAX_OUTPUT :]
                if time.monotonic() > deadline:
                    break
            if ended:
                return os.waitstatus_to_exitcode(status), output
            if time.monotonic() > deadline:
                _log.warning(
                    "on_model: killed after %g s. Raise release.on_model_seconds if it needs more time", self._seconds
                )
                with suppress(ProcessLookupError):
                    os.killpg(child, signal.SIGKILL)
                return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), output
