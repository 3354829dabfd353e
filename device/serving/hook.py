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

_MAX_LOGGED_OUTPUT_CHARS: Final = 2000
"""Only the end of a command's output is logged, because it shows how the command ended."""
_POLL_INTERVAL_SECONDS: Final = 0.1
"""Polling is needed for a command that closed its output, or passed it to another process."""


class ModelCommand:
    """Runs the command ``on_model``, in a separate thread.

    One command runs at a time. If several calls are waiting, only the latest one runs.

    Args:
        argv: the program, which is looked up in PATH, and its arguments. There is no shell, so nothing is expanded.
        timeout_seconds: after this time, the command and the processes that it started are killed.
    """

    def __init__(self, argv: tuple[str, ...], timeout_seconds: float) -> None:
        self._argv = argv
        self._timeout_seconds = timeout_seconds
        self._lock = threading.Lock()
        self._pending_call: tuple[Mapping[str, str], Callable[[], object]] | None = None
        self._running = False

    @property
    def is_running(self) -> bool:
        """Whether the command runs, or is about to."""
        return self._running

    def run(self, variables: Mapping[str, str], on_done: Callable[[], object]) -> None:
        """Run the command in the background, in place of an earlier call that still waits.

        Args:
            variables: added to the environment.
            on_done: called when the command ended, with or without success.
        """
        with self._lock:
            self._pending_call = variables, on_done
            if not self._running:
                self._running = True
                make_thread(self._work, name="on_model").start()

    def _work(self) -> None:
        while True:
            with self._lock:
                if self._pending_call is None:
                    self._running = False
                    return
                (variables, on_done), self._pending_call = self._pending_call, None
            try:
                self._execute(variables)
            except OSError as error:
                _log.error("on_model: cannot run %s: %s", self._argv[0], error.strerror)
            on_done()

    def _execute(self, variables: Mapping[str, str]) -> None:
        read_fd, write_fd = os.pipe()
        try:
            try:
                # `subprocess` cannot reset the signal mask. The command would inherit this process's blocked signals,
                # so SIGTERM and SIGINT could not stop it.
                child = os.posix_spawnp(
                    self._argv[0],
                    self._argv,
                    {**os.environ, **variables},
                    file_actions=[
                        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                        (os.POSIX_SPAWN_DUP2, write_fd, 1),
                        (os.POSIX_SPAWN_DUP2, write_fd, 2),
                    ],
                    setpgroup=0,
                    setsigmask=[],
                )
            finally:
                os.close(write_fd)
            status, output = self._wait_for_exit(child, read_fd)
        finally:
            os.close(read_fd)
        text = output.decode(errors="replace").strip()[-_MAX_LOGGED_OUTPUT_CHARS:]
        outcome = "done" if status == 0 else f"ended by signal {-status}" if status < 0 else f"exit status {status}"
        _log.log(logging.WARNING if status else logging.INFO, "on_model: %s%s", outcome, f": {text}" if text else "")

    def _wait_for_exit(self, child: int, read_fd: int) -> tuple[int, bytes]:
        """Read the output of a process until it ends or its time is up; return its exit status and its last output."""
        deadline = time.monotonic() + self._timeout_seconds
        output = b""
        pipe_is_open = True
        while True:
            ended, status = os.waitpid(child, os.WNOHANG)
            # Once the process has ended, all its output is in the pipe and is read without waiting. The process may
            # also close the pipe before it ends.
            while select.select([read_fd] if pipe_is_open else [], [], [], 0 if ended else _POLL_INTERVAL_SECONDS)[0]:
                part = os.read(read_fd, 1 << 16)
                pipe_is_open = bool(part)
                output = (output + part)[-4 * _MAX_LOGGED_OUTPUT_CHARS :]
                if time.monotonic() > deadline:
                    break
            if ended:
                return os.waitstatus_to_exitcode(status), output
            if time.monotonic() > deadline:
                _log.warning(
                    "on_model: killed after %g s. Raise release.on_model_seconds if it needs more time",
                    self._timeout_seconds,
                )
                with suppress(ProcessLookupError):
                    os.killpg(child, signal.SIGKILL)
                return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), output
