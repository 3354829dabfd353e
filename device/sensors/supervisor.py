"""Run the sensor process for a device, and restart it whenever it ends. The device's process sees no reading."""

from __future__ import annotations

import logging
import os
import pickle
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fleetfed.device.sensors.messages import SensorTopics
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.sensor_config import SensorConfig
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.series import Series
from fleetfed.shared.system import logs

_log = logging.getLogger(__name__)

_FIRST_PAUSE: Final = 1.0
_LONGEST_PAUSE: Final = 60.0
_STOP_SECONDS: Final = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """The first message to the process.

    Attributes:
        sensors: the owner's settings.
        topics, client_id: its topics and its name on the sensors' broker.
        store, most_bytes: the file for readings, and its largest size.
        release: the directory of the released model.
        configure_logging: makes the process log like the device.
    """

    sensors: SensorConfig
    topics: SensorTopics
    client_id: str
    store: Path
    most_bytes: int
    release: Path
    configure_logging: Callable[[], None]

    @classmethod
    def of(cls, data: DataConfig, state: Path, *, device: str, task: str) -> Setup:
        """Return the setup for a task whose readings come from topics."""
        assert data.sensors is not None
        assert data.readings is not None
        name = f"{device}.{task}" if task else device
        return cls(
            sensors=data.sensors,
            topics=SensorTopics(data.sensors.results.rstrip("/") or f"fleetfed/{name}"),
            client_id=f"fleetfed-sensors-{name}",
            store=data.readings,
            most_bytes=data.readings_bytes,
            release=state / "release",
            configure_logging=logs.current_configuration(),
        )


class CalibrationDue:
    """The event that a new machine or a label was stored."""


class SensorProcess:
    """The process of one task.

    Args:
        setup: its settings.
        on_event: called in another thread.
    """

    def __init__(self, setup: Setup, on_event: Callable[[CalibrationDue], object]) -> None:
        self._setup, self._on_event = setup, on_event
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None
        self._window: tuple[Series, int] | None = None
        self._thread = logs.make_thread(self._keep_running, name="sensors")

    def start(self) -> None:
        """Start the process."""
        self._thread.start()

    def use(self, card: ModelCard | None) -> None:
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
            self._thread.join(_STOP_SECONDS)
            process.kill()

    def _send(self, message: object) -> None:
        if self._process is not None and self._process.stdin is not None:
            # The next process gets the message if this one has ended.
            with suppress(OSError, ValueError):
                self._process.stdin.write(pickle.dumps(message))
                self._process.stdin.flush()

    def _keep_running(self) -> None:
        pause = _FIRST_PAUSE
        while True:
            began = time.monotonic()
            try:
                outcome = f"has ended with status {self._run_once()}"
            except OSError as error:
                outcome = f"cannot run: {error}"
            if time.monotonic() - began > _LONGEST_PAUSE:
                pause = _FIRST_PAUSE
            if self._closed.wait(pause):
                return
            _log.error("the sensor process %s. It is restarted", outcome)
            pause = min(2 * pause, _LONGEST_PAUSE)

    def _run_once(self) -> int:
        with self._lock:
            if self._closed.is_set():
                return 0
            process = self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "fleetfed.device.sensors.service"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env=os.environ | {"OPENBLAS_NUM_THREADS": "1"},
                process_group=0,
            )
            self._send(self._setup)
            self._send(self._window)
        with process:
            assert process.stdout is not None
            while os.read(process.stdout.fileno(), 4096):
                self._on_event(CalibrationDue())
        return process.returncode
