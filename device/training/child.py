"""The training process: runs the data function, the trainer and the interpreter for a device, and loads no key.

The device (`fleetfed.device.training.supervisor`) sends a `Setup`, then one `Work` at a time. Another `Setup` switches
to another task's trainer. The main thread does the work and replies with `Returned` or `Raised`. A second thread
receives the `Signal` messages and sends a `Heartbeat` every second during the work.
"""

from __future__ import annotations

import contextlib
import faulthandler
import fcntl
import logging
import os
import pickle
import queue
import select
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from enum import Enum, auto
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from fleetfed.device.config import DeviceConfig
from fleetfed.device.training.factory import make_trainer
from fleetfed.device.training.trainer import Signals, Trainer, Work
from fleetfed.shared.data.load_stats import LOAD_STATS
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.system import memory, plugins, priority, progress

_log = logging.getLogger("fleetfed.device.training.child")

DUMP_STACK_SIGNAL: Final = signal.SIGUSR2
"""Signal that makes the process write its stack to the pipe ``trace``, as a fatal error does."""
_HEARTBEAT_INTERVAL_SECONDS: Final = 1.0
_LENGTH_PREFIX: Final = struct.Struct("<I")


class Setup(NamedTuple):
    """The first message.

    Attributes:
        config: the device's configuration.
        search_path: directories in which the user's modules are searched, in addition to the installed ones.
        configure_logging: makes this process log like the device.
    """

    config: DeviceConfig
    search_path: list[Path]
    configure_logging: Callable[[], None]


class Signal(Enum):
    """A request to the work in progress; see `Signals`."""

    CANCEL = auto()
    FINISH = auto()


class Heartbeat(NamedTuple):
    """The state of the process.

    Attributes:
        steps: the value of `progress.steps`.
        processor: CPU time so far, in seconds.
        resident, peak: current and peak resident memory, in bytes.
        is_reading: whether examples are being loaded.
        left_out: `LoadStats.left_out` for the current work.
        read_seconds: the value of `LoadStats.seconds`.
    """

    steps: int = 0
    processor: float = 0.0
    resident: int = 0
    peak: int = 0
    is_reading: bool = False
    left_out: tuple[int, bool] | None = None
    read_seconds: float = 0.0


class Returned(NamedTuple):
    """The result of the work."""

    value: Any


class Raised(NamedTuple):
    """The error that ended the work."""

    error: FleetFedError | MemoryError


class UserCodeError(FleetFedError):
    """Raised in place of an unexpected exception in the training process, which has logged the traceback."""


def send(channel: socket.socket, message: object) -> None:
    """Send one message."""
    data = pickle.dumps(message, protocol=5)
    channel.sendall(_LENGTH_PREFIX.pack(len(data)))
    channel.sendall(data)


def receive(channel: socket.socket) -> bytes:
    """Return the next message, still pickled.

    Raises:
        EOFError: the other process has ended.
    """

    def read(size: int) -> bytes:
        parts = []
        while size:
            parts.append(channel.recv(min(size, 1 << 18)))
            if not parts[-1]:
                raise EOFError
            size -= len(parts[-1])
        return b"".join(parts)

    return read(*_LENGTH_PREFIX.unpack(read(_LENGTH_PREFIX.size)))


def main(channel: int, lifeline: int, trace: int) -> NoReturn:
    """Serve the device's main process until that process ends.

    Args:
        channel: descriptor of the socket for messages.
        lifeline: descriptor of a pipe that only the device has open for writing.
        trace: descriptor of the pipe for the stack after a crash or a hang.
    """
    for descriptor in (channel, lifeline, trace):
        os.set_inheritable(descriptor, False)
    _die_with_parent(lifeline)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    faulthandler.enable(trace, all_threads=False)
    faulthandler.register(DUMP_STACK_SIGNAL, trace, all_threads=False)
    # When memory runs out, the kernel kills this process and not the device.
    priority.offer_to_oom_killer(1000)
    # A batch of pictures or features has up to a few megabytes.
    memory.configure_allocator(reuse=True, reused_bytes=2 << 20)
    _Server(socket.socket(fileno=channel)).serve()


def _die_with_parent(lifeline: int) -> None:
    """Have Linux kill this process group when the pipe closes, which works even if native code holds the GIL.

    ``PR_SET_PDEATHSIG`` is not an option: it fires when the thread that started this process ends. On other systems,
    `_Server` ends the process group when its socket closes.
    """
    if sys.platform == "linux":
        fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)


class _Server:
    """Receives work in one thread and does it in the main thread, where libraries may install signal handlers."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._send_lock = threading.Lock()
        self._inbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._signals: set[Signal] = set()
        self._working = False

    def serve(self) -> NoReturn:
        threading.Thread(target=self._listen, name="device", daemon=True).start()
        trainers: dict[Path, Callable[[], Trainer]] = {}
        while True:
            message = self._inbox.get()
            if isinstance(message, Setup):
                message.configure_logging()
                for directory in message.search_path:
                    plugins.search_in(directory)
                trainer = trainers.setdefault(message.config.state, cache(partial(make_trainer, message.config)))
                continue
            reply = self._run_work(message, trainer)
            # The device ends this process with SIGKILL, which would lose what the user's code has printed.
            with contextlib.suppress(OSError, AttributeError):
                sys.stdout.flush()
            self._working = False
            self._send_heartbeat()
            LOAD_STATS.left_out = None
            try:
                self._send(reply)
            except (pickle.PicklingError, TypeError, AttributeError) as error:
                self._send(Raised(UserCodeError(f"the trainer's result must be numbers and NumPy arrays: {error}")))
            # Free the result now, because it is as large as the model.
            del message, reply

    def _run_work(self, work: Work[Any], trainer: Callable[[], Trainer]) -> Returned | Raised:
        signals = Signals(partial(self._is_set, Signal.CANCEL), partial(self._is_set, Signal.FINISH))
        try:
            return Returned(work(trainer(), signals))
        except MemoryError:
            return Raised(MemoryError())
        except FleetFedError as error:
            return Raised(error)
        # The user's data function or trainer may raise anything.
        except (Exception, SystemExit) as error:  # noqa: BLE001
            _log.exception("the trainer raised an exception")
            return Raised(UserCodeError(f"{type(error).__name__}: {error}"))

    def _is_set(self, requested: Signal) -> bool:
        # A trainer calls this after each batch, so each call counts as progress for the hang detection.
        progress.advance()
        return requested in self._signals

    def _listen(self) -> None:
        try:
            while True:
                if not select.select([self._channel], [], [], _HEARTBEAT_INTERVAL_SECONDS)[0]:
                    if self._working:
                        self._send_heartbeat()
                    continue
                message = pickle.loads(receive(self._channel))  # noqa: S301 - from the device
                if isinstance(message, Signal):
                    self._signals.add(message)
                else:
                    self._signals, self._working = set(), callable(message)
                    self._inbox.put(message)
        except (EOFError, OSError):
            os.killpg(os.getpid(), signal.SIGKILL)
        except Exception:  # noqa: BLE001 - without this thread, the process would wait forever
            _log.exception("cannot read a message from the device. If FleetFed was upgraded, restart the device")
            os._exit(1)

    def _send_heartbeat(self) -> None:
        peak = round(memory.peak_mb() * 1e6)
        reading = LOAD_STATS.is_active, LOAD_STATS.left_out, LOAD_STATS.seconds
        self._send(Heartbeat(progress.steps(), time.process_time(), memory.resident_bytes(), peak, *reading))

    def _send(self, message: object) -> None:
        with self._send_lock:
            send(self._channel, message)
