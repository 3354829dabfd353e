"""Run the sensor process for a device, and restart it whenever it ends. Readings never enter the main process."""

from __future__ import annotations

import json
import logging
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

from fleetfed.device.sensors.messages import SensorTopics
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.sensor_config import SensorConfig
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.series import Series
from fleetfed.shared.system import logs

if TYPE_CHECKING:
    from fleetfed.device.config import DeviceConfig

_log = logging.getLogger(__name__)

_FIRST_RESTART_DELAY_SECONDS: Final = 1.0
_MAX_RESTART_DELAY_SECONDS: Final = 60.0
_STOP_TIMEOUT_SECONDS: Final = 10.0
STABLE_UPTIME_SECONDS = 60.0
"""After a crash, a process is healthy once it has run this long. In a crash loop, the uptime of the previous process is
added."""
_CRASH_RESET_UPTIME_SECONDS: Final = 900.0
"""After this uptime, earlier crashes no longer count. A process that hangs is ended well before that."""
_MAX_LINE_BYTES: Final = 1 << 16
_MAX_CAUSE_CHARS: Final = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """The first message to the process.

    Attributes:
        sensors: the owner's settings.
        topics: the topics for results, labels and status.
        client_id: the MQTT client ID on the sensors' broker.
        store: the file for readings.
        max_bytes: the maximum size of that file.
        release: the directory of the released model.
        configure_logging: makes the process log like the device.
        same_machines: the stores of the device's other tasks that watch the same machines.
        same_readings: the stores of the other tasks that have the same broker and channels.
        abandoned: the stores of the tasks that the device has left.
    """

    sensors: SensorConfig
    topics: SensorTopics
    client_id: str
    store: Path
    max_bytes: int
    release: Path
    configure_logging: Callable[[], None]
    same_machines: tuple[Path, ...] = ()
    same_readings: tuple[Path, ...] = ()
    abandoned: tuple[Path, ...] = ()

    @classmethod
    def for_task(cls, data: DataConfig, state: Path, *, device: str, task: str) -> Setup:
        """Return the setup for a task whose readings come from topics."""
        assert data.sensors is not None
        assert data.readings is not None
        name = f"{device}.{task}" if task else device
        return cls(
            sensors=data.sensors,
            topics=SensorTopics(data.sensors.results.rstrip("/") or f"fleetfed/{name}"),
            client_id=f"fleetfed-sensors-{name}",
            store=data.readings,
            max_bytes=data.readings_bytes,
            release=state / "release",
            configure_logging=logs.current_configuration(),
        )

    def with_other_tasks(self, device: DeviceConfig) -> Setup:
        """Return this setup with the stores of the device's other tasks."""
        others = {}
        for task in device.joined().values():
            if task.data.sensors and task.data.readings and task.data.readings != self.store:
                others[task.data.readings] = task.data.sensors
        sources = (self.sensors.broker, self.sensors.channels)
        existing = {*device.state.glob(self.store.name), *device.state.glob(f"tasks/*/{self.store.name}")}
        return replace(
            self,
            same_machines=tuple(store for store, config in others.items() if config.has_same_machines(self.sensors)),
            same_readings=tuple(
                store for store, config in others.items() if (config.broker, config.channels) == sources
            ),
            abandoned=tuple(existing - {self.store, *others}),
        )


class CalibrationDue:
    """The event that a new machine or a label was stored."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SensorHealth:
    """What the process reports about itself. As an event, it also announces a change of `SensorProcess.fault`.

    Attributes:
        broker: why the sensors' broker is unusable.
        input: why readings are missing, although the broker works.
        store: how much history the store has, or why it cannot be written.
        fault: why the released model gives no results. Unlike the others, this makes the device unhealthy.
    """

    broker: str = ""
    input: str = ""
    store: str = ""
    fault: str = ""


class SensorProcess:
    """The process of one task.

    Args:
        setup: the settings of the process.
        on_event: called in another thread with each event from the process.

    Attributes:
        health: the last report.
        on_event: as given. Each run of the training runtime replaces it.
    """

    def __init__(
        self, setup: Setup, on_event: Callable[[CalibrationDue | SensorHealth], object] = lambda _: None
    ) -> None:
        self._setup = setup
        self.on_event = on_event
        self.health = SensorHealth(broker="the sensor process has not connected to the sensors' broker yet")
        self._crashes = 0
        self._last_crash = ""
        self._last_line = ""
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None
        self._window: tuple[Series, int] | None = None
        self._thread = logs.make_thread(self._keep_running, name="sensors")

    @property
    def fault(self) -> str:
        """Why the process reads no sensors or publishes no results; empty if it works, even without input."""
        return self._last_crash or self.health.fault

    @property
    def keeps_crashing(self) -> bool:
        """Whether the process has crashed again after a restart."""
        return self._crashes > 1 and bool(self._last_crash)

    def start(self) -> None:
        """Start the process."""
        self._thread.start()

    def set_model(self, card: ModelCard | None) -> None:
        """Collect the readings that this model needs, before it is released."""
        window = (card.series, card.input_shape[0]) if card and card.series else None
        with self._lock:
            if window != self._window:
                self._window = window
                self._send(window)

    def close(self) -> None:
        """Let the process store its readings, and end it."""
        with self._lock:
            self._closed.set()
            process = self._process
        if process is not None:
            process.terminate()
            self._thread.join(_STOP_TIMEOUT_SECONDS)
            process.kill()

    def _send(self, message: object) -> None:
        if self._process is not None and self._process.stdin is not None:
            # The next process gets the message if this one has ended.
            with suppress(OSError, ValueError):
                self._process.stdin.write(pickle.dumps(message))
                self._process.stdin.flush()

    def _keep_running(self) -> None:
        delay = _FIRST_RESTART_DELAY_SECONDS
        previous_uptime = 0.0
        while True:
            started_at = time.monotonic()
            recovery = threading.Timer(previous_uptime + STABLE_UPTIME_SECONDS, self._on_stable)
            recovery.daemon = True
            recovery.start()
            status = None
            try:
                status = self._run_once()
                outcome = f"has ended with status {status}"
                if status > 0 and self._last_line:
                    outcome += f": {self._last_line}"
            except OSError as error:
                outcome = f"cannot run: {error}"
            recovery.cancel()
            # A service manager sends SIGTERM to all processes of the service, so the device is about to get one too.
            if status in (0, -signal.SIGTERM) and self._closed.wait(_FIRST_RESTART_DELAY_SECONDS):
                return
            uptime = time.monotonic() - started_at
            if uptime >= _CRASH_RESET_UPTIME_SECONDS:
                self._crashes = 0
            previous_uptime = uptime if self._crashes else 0.0
            delay = min(2 * delay, _MAX_RESTART_DELAY_SECONDS) if self._crashes else _FIRST_RESTART_DELAY_SECONDS
            self._crashes += 1
            self._last_crash = f"the sensor process {outcome}"
            self.on_event(self.health)
            if self._closed.wait(delay):
                return
            _log.error("%s. It is restarted", self._last_crash)

    def _on_stable(self) -> None:
        if self._last_crash:
            self._last_crash = ""
            self.on_event(self.health)

    def _run_once(self) -> int:
        with self._lock:
            if self._closed.is_set():
                return 0
            process = self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "fleetfed.device.sensors.service"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=os.environ | {"OPENBLAS_NUM_THREADS": "1"},
                process_group=0,
            )
            self._send(self._setup)
            self._send(self._window)
        self._last_line = ""
        relay = logs.make_thread(self._relay_log, process.stderr, name="sensor-log")
        relay.start()
        # Closing stdin fails if the process has ended before it read its setup.
        with suppress(BrokenPipeError), process:
            assert process.stdout is not None
            while line := process.stdout.readline(_MAX_LINE_BYTES):
                self._on_report(line)
            relay.join()
        return process.returncode

    def _on_report(self, line: bytes) -> None:
        if line == b"\n":
            self.on_event(CalibrationDue())
            return
        try:
            self.health = SensorHealth(**json.loads(line))
        except (ValueError, TypeError):
            _log.warning("the sensor process printed %r", line[:_MAX_CAUSE_CHARS])
        else:
            self.on_event(self.health)

    def _relay_log(self, pipe: IO[bytes]) -> None:
        """Forward the process's log. Its last line names the cause of a crash, even a crash during the imports."""
        while line := pipe.readline(_MAX_LINE_BYTES):
            self._last_line = line.decode(errors="replace").strip()[-_MAX_CAUSE_CHARS:]
            with suppress(OSError):
                os.write(2, line)
