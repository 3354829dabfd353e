"""Start, monitor and stop a device's training process (`fleetfed.device.training.child`).

The process starts when there is work, and ends after `IDLE_TIMEOUT_SECONDS` without any. It counts as hung in three
cases:

1. It has neither made progress nor used the processor for ``run.hang_seconds``.
2. Its work was cancelled, and it has made no progress for `CANCEL_TIMEOUT_SECONDS`. This finds endless loops. The
   limit grows to three times the longest pause in any finished work, so that a slow sensor is not taken for a hang.
3. Its work has not stopped within 5 * ``run.hang_seconds`` of being cancelled.

Progress is a call of a `Signals` function, a batch of a data function, or a block of a data file.
Time in which the device itself was frozen, as in a paused container or virtual machine, does not count.
"""

from __future__ import annotations

import contextlib
import io
import logging
import os
import pickle
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from enum import EnumType
from pathlib import Path
from typing import Any, Final, TypeVar

from fleetfed.device.config import DeviceConfig
from fleetfed.device.training import child
from fleetfed.device.training.caches import with_cache
from fleetfed.device.training.child import Heartbeat, Raised, Returned, Setup, Signal, UserCodeError
from fleetfed.device.training.delays import DelayMeter
from fleetfed.device.training.trainer import Signals, Trainer, TrainingCancelledError, Work
from fleetfed.device.training.work import ModelWork, Start
from fleetfed.shared import clock
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.system import logs, memory
from fleetfed.shared.wire.messages import DeclineReason

_log = logging.getLogger(__name__)
_T = TypeVar("_T")

IDLE_TIMEOUT_SECONDS = 60.0
"""After this long without work, the process ends, which frees its memory."""
CANCEL_TIMEOUT_SECONDS = 20.0
"""Cancelled work counts as hung after at least this long without progress."""
_POLL_INTERVAL_SECONDS: Final = 0.05
_SLOW_START_SECONDS: Final = 1.0
"""If the start takes longer than this, the gateway is asked to wait, as it is for a slow read of the examples."""
_POLL_GAP_TO_ASSUME_FREEZE_SECONDS: Final = 5.0
"""A longer gap between two polls means that the device itself did not run."""
_CHILD_STARTUP_CODE: Final = (
    "import sys; from fleetfed.device.training.child import main; main(*map(int, sys.argv[1:]))"
)
_ALLOWED_NUMPY_NAMES: Final = frozenset({"_frombuffer", "_reconstruct", "dtype", "ndarray", "scalar"})
_ALLOWED_RESULT_NAMES: Final = frozenset(
    {"Heartbeat", "Returned", "Raised", "Trained", "Comparison", "Tuned", "Evaluated", "Contribution"}
    | {"DataProblem", "DeclineReason", "HeldBack", "Metric", "RejectReason"}
)


class ProcessFailedError(FleetFedError):
    """Raised if the training process hung, crashed or ran out of memory. It has ended.

    Attributes:
        reason: the stable label.
        detail: a human-readable description of what happened and what to do.
    """

    def __init__(self, reason: DeclineReason, detail: str) -> None:
        self.reason = reason
        self.detail = detail
        super().__init__(detail)


@dataclass
class ProcessSlot:
    """The child process that a device's tasks use in turn."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    child: _Child | None = None
    idle_timer: threading.Timer | None = None
    users: set[TrainerProcess] = field(default_factory=set)

    def fork(self) -> None:
        """Start the first process as a fork, which saves the time of its imports. Call this before any key is loaded.

        It does nothing if no task uses the slot, or where a fork is not safe: on macOS, and once there are threads.
        """
        if self.users and sys.platform == "linux" and threading.active_count() == 1:
            with contextlib.suppress(OSError):
                self.child = _Child(fork=True)


class TrainerProcess:
    """A task's trainer, in a child process. One thread at a time may call `run`.

    Args:
        config: the device's configuration.
        directory: where the user's modules are searched, in addition to the installed ones.
        slot: the process that this task shares with others, so that the device trains one task at a time.
        cached: whether the data is read through the caches in the state directory.

    Attributes:
        hang_seconds: the value of ``run.hang_seconds``.
        failed: set when the process fails. The caller clears the flag once the user's code is trusted again.
        resident: memory of the process in bytes; 0 while there is none.
        peak: the peak memory of any of the processes, in bytes.
        delays: the time of this task's work that was not training time.
        reads_long: whether the current work is late, because reading examples or starting the process took long.
        left_out: `LoadStats.left_out` for this task.
        on_reading: called when ``reads_long`` or ``left_out`` changes.
    """

    def __init__(
        self, config: DeviceConfig, directory: Path, slot: ProcessSlot | None = None, *, cached: bool = True
    ) -> None:
        self._config = with_cache(config) if cached else config
        self._search_path = [*map(Path, sys.path), directory]
        self._slot = slot or ProcessSlot()
        self._slot.users.add(self)
        self._closed = threading.Event()
        self._longest_pause = 0.0
        self.hang_seconds = config.run.hang_seconds
        self.failed = self.reads_long = False
        self.delays = DelayMeter()
        self.left_out = 0, False
        self.on_reading: Callable[[], None] = lambda: None
        self.resident = self.peak = 0

    def run(self, work: Work[_T], signals: Signals) -> _T:
        """Do work in the process, and return its result.

        Args:
            work: a function that can be pickled.
            signals: polled in this thread, and forwarded to the work.

        Raises:
            ProcessFailedError: the process hung, crashed or ran out of memory.
            ProcessClosedError: `close` was called.
            TrainingCancelledError: a training was cancelled while another task used the process.
            UserCodeError: the work raised an unexpected exception.
            FleetFedError: as the work raised it.
        """
        asked_at = time.monotonic()
        with self._take_turn(work, signals):
            if self._slot.idle_timer is not None:
                self._slot.idle_timer.cancel()
            try:
                reply = self._start_and_run(work, signals, asked_at)
            except ProcessFailedError:
                self.failed = True
                raise
            except ProcessClosedError:
                self._end()
                raise
            finally:
                self.reads_long = False
            self._slot.idle_timer = threading.Timer(IDLE_TIMEOUT_SECONDS, self._end_if_idle)
            self._slot.idle_timer.daemon = True
            self._slot.idle_timer.start()
        if isinstance(reply, Raised):
            raise reply.error
        result: _T = reply.value
        return result

    @contextlib.contextmanager
    def _take_turn(self, work: Work[Any], signals: Signals) -> Iterator[None]:
        """Wait until no other task uses the process, and keep it for the block."""
        with self.delays.waiting():
            while not self._slot.lock.acquire(timeout=_POLL_INTERVAL_SECONDS):
                if self._closed.is_set():
                    raise ProcessClosedError
                if isinstance(work, ModelWork) and signals.cancelled():
                    raise TrainingCancelledError
        try:
            yield
        finally:
            self._slot.lock.release()

    def _start_and_run(self, work: Work[Any], signals: Signals, asked_at: float) -> Returned | Raised:
        """Wait until the process is ready, then do the work. Its training time starts only then."""
        card = work.card if isinstance(work, ModelWork) else None
        with self.delays.waiting():
            reply = self._exchange(Start(card), signals)
        if isinstance(reply, Raised):
            return reply
        if isinstance(work, ModelWork):
            waited = time.monotonic() - asked_at
            work = replace(work, until=work.until + waited)
        return self._exchange(work, signals)

    def close(self) -> None:
        """Permanently end this task's work, and the process unless another task uses it. Any thread may call this."""
        self._closed.set()
        self._slot.users.discard(self)
        if self._slot.users:
            return
        with self._slot.lock:
            if self._slot.idle_timer is not None:
                self._slot.idle_timer.cancel()
            self._end()

    def renew(self) -> None:
        """End the process unless it is busy, so that the next process imports all code and reads all data again."""
        if self._slot.lock.acquire(blocking=False):
            try:
                self._end()
            finally:
                self._slot.lock.release()

    def _end_if_idle(self) -> None:
        with self._slot.lock:
            if self._slot.idle_timer is threading.current_thread():
                self._end()
                memory.trim()

    def _end(self) -> tuple[int, str]:
        """End the process if there is one; return as `_Child.end`."""
        process = self._slot.child
        self._slot.child = None
        self._slot.idle_timer = None
        self.resident = 0
        return (0, "") if process is None else process.end()

    def _exchange(self, work: Work[Any], signals: Signals) -> Returned | Raised:
        if self._closed.is_set():
            raise ProcessClosedError
        if self._slot.child is not None and self._slot.child.has_ended():
            # It had no work when it ended, so nothing is lost.
            self._end()
        try:
            process = self._slot.child = self._slot.child or _Child(fork=False)
        except OSError as error:
            raise self._failure(DeclineReason.TRAINING_CRASHED, f"could not be started: {error}") from error
        try:
            process.channel.settimeout(self.hang_seconds)
            if process.user is not self:
                child.send(process.channel, Setup(self._config, self._search_path, logs.current_configuration()))
                process.user = self
            child.send(process.channel, work)
            reply = self._await_reply(process, signals)
        except (EOFError, OSError):
            raise self._diagnose_exit() from None
        if isinstance(reply, Raised) and isinstance(reply.error, MemoryError):
            self._end()
            raise self._failure(DeclineReason.OUT_OF_MEMORY, f"could not allocate memory. {_OUT_OF_MEMORY_REMEDY}")
        return reply

    def _await_reply(self, process: _Child, signals: Signals) -> Returned | Raised:
        detector = _HangDetector(
            self.hang_seconds, max(min(CANCEL_TIMEOUT_SECONDS, self.hang_seconds), 3 * self._longest_pause)
        )
        unsent = {Signal.CANCEL: signals.cancelled, Signal.FINISH: signals.finish}
        while not self._closed.is_set():
            for request in [request for request, is_set in unsent.items() if is_set()]:
                del unsent[request]
                child.send(process.channel, request)
            if select.select([process.channel], [], [], _POLL_INTERVAL_SECONDS)[0]:
                message = _unpickle(child.receive(process.channel))
                if not isinstance(message, Heartbeat):
                    self._longest_pause = max(self._longest_pause, detector.longest_pause)
                    return message
                previous = process.heartbeat
                process.heartbeat = message
                clock.add_processor_time(message.processor - previous.processor)
                self.delays.add_reading(message.read_seconds - previous.read_seconds)
                self.resident, self.peak = message.resident, max(self.peak, message.peak)
                reading = self.reads_long or message.is_reading, message.left_out or self.left_out
                if reading != (self.reads_long, self.left_out):
                    self.reads_long, self.left_out = reading
                    self.on_reading()
                detector.on_heartbeat(previous, message)
            # A process that the user's code forked may keep the socket open.
            elif process.has_ended():
                raise EOFError
            if not self.reads_long and self.delays.current_wait() > _SLOW_START_SECONDS:
                self.reads_long = True
                self.on_reading()
            if hang := detector.find_hang(cancelled=Signal.CANCEL not in unsent):
                process.request_stack()
                remedy = "Check the data function and the trainer. If they are just slow, increase run.hang_seconds"
                raise self._failure(DeclineReason.TRAINING_HUNG, f"{hang} and was killed. {remedy}", self._end()[1])
        raise ProcessClosedError

    def _diagnose_exit(self) -> FleetFedError:
        code, stack = self._end()
        # A service manager sends SIGTERM to all processes of the service, so the device is about to get one too.
        if self._closed.wait(1.0 if code == -signal.SIGTERM else 0):
            return ProcessClosedError()
        if code == -signal.SIGKILL:
            description = f"was killed by SIGKILL, most likely by the kernel's OOM killer. {_OUT_OF_MEMORY_REMEDY}"
            return self._failure(DeclineReason.OUT_OF_MEMORY, description)
        exit_description = (
            f"crashed with signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exited with status {code}"
        )
        remedy = "Run `fleetfed-device check` on the device to reproduce it"
        return self._failure(DeclineReason.TRAINING_CRASHED, f"{exit_description}. {remedy}", stack)

    def _failure(self, reason: DeclineReason, description: str, stack: str = "") -> ProcessFailedError:
        error = ProcessFailedError(reason, f"the training process {description}")
        frames = [line.strip() for line in stack.splitlines() if line.startswith("  File ")][:3]
        _log.error("%s: %s%s", reason, error, f". Stack: {'; '.join(frames)}" if frames else "")
        return error


_OUT_OF_MEMORY_REMEDY: Final = "Give the device more memory, or train on less data"


class ProcessClosedError(FleetFedError):
    """Raised if work has no result because the device stops."""


AnyTrainer = Trainer | TrainerProcess
"""A trainer in this process, or in a child process."""


def run_on(trainer: AnyTrainer, work: Work[_T], signals: Signals) -> _T:
    """Do work in the process that has the trainer; see `TrainerProcess.run`."""
    return trainer.run(work, signals) if isinstance(trainer, TrainerProcess) else work(trainer, signals)


class _HangDetector:
    """Applies the three hang rules to one piece of work. Times are in seconds, and exclude frozen periods."""

    def __init__(self, limit: float, limit_after_cancel: float) -> None:
        self._limit = limit
        self._limit_after_cancel = limit_after_cancel
        self._progressed_at = self._active_at = self._not_cancelled_at = self._heartbeat_at = self._polled_at = (
            time.monotonic()
        )
        self._frozen_seconds = 0.0
        self.longest_pause = 0.0

    def _now(self) -> float:
        now = time.monotonic()
        gap = now - self._polled_at
        self._polled_at = now
        if gap > _POLL_GAP_TO_ASSUME_FREEZE_SECONDS:
            _log.warning("the device was frozen or overloaded for %.0f s during its work", gap)
            self._frozen_seconds += gap
        return now - self._frozen_seconds

    def on_heartbeat(self, before: Heartbeat, after: Heartbeat) -> None:
        now = self._now()
        self.longest_pause = max(self.longest_pause, now - self._progressed_at)
        if after.steps != before.steps:
            self._progressed_at = self._active_at = now
        # More than 2% CPU use counts as activity. Sending heartbeats alone uses far less.
        elif after.processor - before.processor > 0.02 * (now - self._heartbeat_at):
            self._active_at = now
        self._heartbeat_at = now

    def find_hang(self, *, cancelled: bool) -> str:
        """Return the evidence that the work hangs; empty if there is none."""
        now = self._now()
        if not cancelled:
            self._not_cancelled_at = now
        if now - self._active_at > self._limit or (cancelled and now - self._progressed_at > self._limit_after_cancel):
            return f"made no progress for {now - self._progressed_at:.0f} s"
        if now - self._not_cancelled_at > 5 * self._limit:
            return f"did not stop within {now - self._not_cancelled_at:.0f} s after its work was canceled"
        return ""


class _Child:
    """One child process, which leads its own process group.

    Attributes:
        channel: the socket for messages.
        user: the trainer whose `Setup` it received last.
        heartbeat: the last heartbeat.

    Raises:
        OSError: it cannot be started.
    """

    def __init__(self, *, fork: bool) -> None:
        self.user: TrainerProcess | None = None
        self.heartbeat = Heartbeat()
        self._exit_code: int | None = None
        self._spawned: subprocess.Popen[bytes] | None = None
        with contextlib.ExitStack() as child_ends, contextlib.ExitStack() as parent_ends:
            self.channel, channel = socket.socketpair()
            parent_ends.enter_context(self.channel)
            child_ends.enter_context(channel)
            (lifeline, lifeline_writer), (self._trace, trace) = os.pipe(), os.pipe()
            for stack, descriptor in (
                (child_ends, lifeline),
                (parent_ends, lifeline_writer),
                (parent_ends, self._trace),
                (child_ends, trace),
            ):
                stack.callback(os.close, descriptor)
            descriptors = channel.fileno(), lifeline, trace
            if fork:
                self._pid = _fork(parent_ends, descriptors)
            else:
                command = [sys.executable, "-P", "-c", _CHILD_STARTUP_CODE, *map(str, descriptors)]
                self._spawned = subprocess.Popen(
                    command, stdin=subprocess.DEVNULL, pass_fds=descriptors, process_group=0
                )
                self._pid = self._spawned.pid
            self._resources = parent_ends.pop_all()

    def has_ended(self) -> bool:
        if self._spawned is not None:
            self._exit_code = self._spawned.poll()
        elif self._exit_code is None and (wait_result := os.waitpid(self._pid, os.WNOHANG))[0]:
            self._exit_code = os.waitstatus_to_exitcode(wait_result[1])
        return self._exit_code is not None

    def request_stack(self) -> None:
        """Have the process write its stack, for `end` to return."""
        os.kill(self._pid, child.DUMP_STACK_SIGNAL)
        select.select([self._trace], [], [], 1.0)
        # The stack is written in many small parts.
        time.sleep(_POLL_INTERVAL_SECONDS)

    def end(self) -> tuple[int, str]:
        """Kill the process group. Return the exit code (negative for a signal) and the stack, if there is one.

        A process that is stuck in a driver dies only when its system call returns. It is not waited for.
        """
        with self._resources:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._pid, signal.SIGKILL)
            deadline = time.monotonic() + 5
            while not self.has_ended() and time.monotonic() < deadline:
                time.sleep(0.002)
            stack = os.read(self._trace, 1 << 14) if select.select([self._trace], [], [], 0)[0] else b""
        return -signal.SIGKILL if self._exit_code is None else self._exit_code, stack.decode(errors="replace")


def _fork(parent_ends: contextlib.ExitStack, descriptors: tuple[int, int, int]) -> int:
    """Run `child.main` in a fork that has closed the device's own descriptors; return its process id."""
    pid = os.fork()
    if pid:
        os.setpgid(pid, pid)
        return pid
    try:
        os.setpgid(0, 0)
        parent_ends.close()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        child.main(*descriptors)
    except BaseException:  # noqa: BLE001 - the fork must never return into the device's code
        traceback.print_exc()
    os._exit(1)


class _Unpickler(pickle.Unpickler):
    """Unpickles only results and errors, so that a reply cannot run or import code in the process with the keys."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("builtins", "getattr"):
            return _enum_member
        package = module.partition(".")[0]
        target = getattr(sys.modules.get(module), name, None)
        is_error = isinstance(target, type) and issubclass(target, FleetFedError | MemoryError)
        allowed = {"numpy": _ALLOWED_NUMPY_NAMES, "fleetfed": _ALLOWED_RESULT_NAMES}.get(package, frozenset())
        if target is None or not (is_error or name in allowed):
            raise pickle.UnpicklingError(f"{module}.{name} is not allowed")
        return target


def _enum_member(kind: object, name: str) -> object:
    """A safe substitute for `getattr`, which early Python 3.11 releases, such as Debian 12's, use to pickle enums."""
    if not isinstance(kind, EnumType) or name not in kind.__members__:
        raise pickle.UnpicklingError("builtins.getattr is not allowed")
    return kind.__members__[name]


def _unpickle(data: bytes) -> Heartbeat | Returned | Raised:
    try:
        message: Heartbeat | Returned | Raised = _Unpickler(io.BytesIO(data)).load()
    except (pickle.UnpicklingError, TypeError, ValueError) as error:
        return Raised(UserCodeError(f"the trainer's result must be numbers and NumPy arrays: {error}"))
    return message
