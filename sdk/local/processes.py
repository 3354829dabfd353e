"""Supervise child processes: start, monitor and stop them. None outlives its parent."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import signal
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from fleetfed.shared.control.errors import CommandFailedError

_LOG_TAIL_LINES: Final = 25
_LOG_TAIL_BYTES: Final = 8192
_PR_SET_PDEATHSIG: Final = 1
STOP_TIMEOUT_SECONDS: Final = 10.0
_EXTERNAL_STOP_EXIT_CODES: Final = frozenset({0, -signal.SIGTERM, -signal.SIGINT, -signal.SIGKILL})
"""A process that exits with one of these was stopped or killed externally, and did not fail."""
_MAX_RESTARTS: Final = 20
"""After this many restarts a process counts as failed. Otherwise an out-of-memory kill would restart it forever."""

_libc = ctypes.CDLL(None, use_errno=True) if sys.platform.startswith("linux") else None


class ProcessEndedError(CommandFailedError):
    """A process ended unexpectedly.

    Attributes:
        name: name of the process.
        code: its exit status; negative for a signal.
        tail: last lines of its log.
    """

    def __init__(self, name: str, code: int, log: Path, tail: str) -> None:
        self.name = name
        self.code = code
        self.log = log
        self.tail = tail
        super().__init__(name, code, log, tail)

    def __str__(self) -> str:
        cause = f"exit status {self.code}"
        if self.code < 0:
            with contextlib.suppress(ValueError):
                cause = signal.Signals(-self.code).name
        return f"{self.name} exited ({cause}). Last lines of {self.log}:\n{self.tail}"


@dataclass(slots=True)
class ChildProcess:
    """A started process, its command, and its log."""

    name: str
    process: asyncio.subprocess.Process
    log: Path
    command: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    restarts: int = 0
    is_exit_expected: bool = False
    watcher: asyncio.Task[None] | None = field(default=None, repr=False)

    def tail(self) -> str:
        """Return the last lines of the log."""
        try:
            data = self.log.read_bytes()[-_LOG_TAIL_BYTES:]
        except OSError:
            return "(no log)"
        lines = data.decode(errors="replace").splitlines()[-_LOG_TAIL_LINES:]
        return "\n".join(f"  {line}" for line in lines) or "  (the log is empty)"


class Supervisor:
    """Starts and watches the processes of one run. Call `stop` at the end. `failed` reports a process that died.

    Args:
        logs: directory for one log file per process.
        on_restart: called with the name of a process that was killed from outside and restarted. By default such
            a process is not restarted, and `failed` reports it.
    """

    def __init__(self, logs: Path, *, on_restart: Callable[[str], None] | None = None) -> None:
        self._logs = logs
        self._on_restart = on_restart
        self._running: dict[str, ChildProcess] = {}
        self._failed: asyncio.Future[ProcessEndedError] = asyncio.get_running_loop().create_future()

    @property
    def failed(self) -> asyncio.Future[ProcessEndedError]:
        """A future that completes when a process ends unexpectedly."""
        return self._failed

    def names(self) -> frozenset[str]:
        """Return the names of all processes started and not stopped."""
        return frozenset(self._running)

    def pid(self, name: str) -> int:
        """Return the process id of a started process."""
        return self._running[name].process.pid

    async def start(
        self, name: str, command: Sequence[str], *, environment: Mapping[str, str] | None = None, pipe: bool = False
    ) -> ChildProcess:
        """Start a process. Its stderr goes to ``NAME.log``, and so does its stdout unless ``pipe`` is set.

        Args:
            name: name of the process and its log.
            command: program and arguments.
            environment: variables to set in addition to the current environment.
            pipe: whether to read stdout for `wait_line`.
        """
        self._logs.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = self._logs / f"{name}.log"
        parent = os.getpid()
        path.touch(0o600)
        with path.open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE if pipe else log,
                stderr=log,
                env={**os.environ, **(environment or {})},
                # A separate process group shields the process from Ctrl-C, so that the fleet is stopped in order.
                process_group=0,
                preexec_fn=lambda: _die_with_parent(parent),
            )
        running = ChildProcess(name, process, path, tuple(command), dict(environment or {}))
        self._running[name] = running
        running.watcher = asyncio.create_task(self._watch(running), name=f"watch-{name}")
        return running

    async def wait_line(self, running: ChildProcess, start: str, *, timeout: float) -> str:
        """Wait until a piped process prints a line that begins with ``start``; return the line.

        Raises:
            CommandFailedError: the process ends first, or the line does not appear in time.
        """
        stdout = running.process.stdout
        assert stdout is not None
        try:
            async with asyncio.timeout(timeout):
                while raw := await stdout.readline():
                    line = raw.decode(errors="replace").rstrip("\n")
                    if line.startswith(start):
                        return line
                code = await running.process.wait()
        except TimeoutError:
            raise CommandFailedError(
                f"{running.name} was not ready after {timeout:g} s. Last lines of {running.log}:\n{running.tail()}"
            ) from None
        raise ProcessEndedError(running.name, code, running.log, running.tail())

    async def stop(self, names: Iterable[str] | None = None) -> None:
        """Stop processes gracefully and all at once: SIGTERM, then SIGKILL for those that do not end in time.

        Args:
            names: names of the processes; None for all.
        """
        children = [self._running[name] for name in (list(self._running) if names is None else names)]
        for child in children:
            child.is_exit_expected = True
            _send_signal(child.process, signal.SIGTERM)
        waits = [asyncio.ensure_future(child.process.wait()) for child in children]
        if waits:
            _, pending = await asyncio.wait(waits, timeout=STOP_TIMEOUT_SECONDS)
            if pending:
                for child in children:
                    _send_signal(child.process, signal.SIGKILL)
                await asyncio.wait(pending)
        for child in children:
            if child.watcher is not None:
                await child.watcher
            self._running.pop(child.name, None)

    async def kill(self, name: str) -> None:
        """Kill a process to simulate a crash; `start` may follow under the same name."""
        running = self._running.pop(name)
        running.is_exit_expected = True
        _send_signal(running.process, signal.SIGKILL)
        await running.process.wait()

    async def _watch(self, running: ChildProcess) -> None:
        code = await running.process.wait()
        if running.is_exit_expected:
            return
        if self._on_restart is not None and code in _EXTERNAL_STOP_EXIT_CODES and running.restarts < _MAX_RESTARTS:
            restarted = await self.start(running.name, running.command, environment=running.environment)
            restarted.restarts = running.restarts + 1
            if running.is_exit_expected:
                # `stop` was called while the process started.
                await self.stop([running.name])
            else:
                self._on_restart(running.name)
        elif not self._failed.done():
            self._failed.set_result(ProcessEndedError(running.name, code, running.log, running.tail()))


def _send_signal(process: asyncio.subprocess.Process, signal_number: signal.Signals) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(signal_number)


def _die_with_parent(parent: int) -> None:
    """Have the kernel kill this child process when its parent dies (prctl(2), PR_SET_PDEATHSIG)."""
    if _libc is not None:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        # If the parent died before the prctl call, no signal will come.
        if os.getppid() != parent:
            os._exit(1)
