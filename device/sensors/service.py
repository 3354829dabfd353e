"""The sensor process: collects readings, and publishes a result for each machine in each period.

It reads pickled messages from the device on stdin: a `Setup`, then the `Window` of each model in training. It writes
lines to stdout: an empty one when the release should be calibrated again, and each new `SensorHealth` as JSON. It
ends when stdin closes.
"""

from __future__ import annotations

import asyncio
import faulthandler
import json
import logging
import math
import os
import pickle
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import asdict, replace
from typing import IO, Any, Final

from fleetfed.device.sensors import messages
from fleetfed.device.sensors.buffer import Window
from fleetfed.device.sensors.collector import Collector
from fleetfed.device.sensors.link import SensorLink
from fleetfed.device.sensors.messages import ResultState, SensorResult, SensorStatus, iso_time
from fleetfed.device.sensors.sharing import LabelRelay, inherit_readings
from fleetfed.device.sensors.supervisor import SensorHealth, Setup
from fleetfed.device.serving.current_model import CurrentModel, NoReleaseError
from fleetfed.device.serving.directory import is_current_corrupt
from fleetfed.device.serving.loaded_model import LoadedModel
from fleetfed.shared.data.readings.store import ReadingStore
from fleetfed.shared.errors import ConfigError, FleetFedError
from fleetfed.shared.model.series import Series
from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.schema import build
from fleetfed.shared.system import priority

_log = logging.getLogger("fleetfed.device.sensors.service")

_MAX_SLEEP_SECONDS: Final = 1.0
_MAX_LATE_READING_WAIT_SECONDS: Final = 2.0
"""A result waits at most this long for readings that are still in transit."""
_DEFAULT_RESULT_PERIOD_SECONDS: Final = 10.0
"""The time between results while no model specifies a period."""
_MIN_STATUS_INTERVAL_SECONDS: Final = 10.0
_HANG_TIMEOUT_SECONDS: Final = 300
_MAX_PROBLEM_CHARS: Final = 500
_SILENCE_REPORT_INTERVAL_SECONDS: Final = 60.0
"""Reports of silent sensors are rate-limited, because each one rewrites the status file, often on flash memory."""
_PROCESS_NICE_INCREMENT: Final = 10


class SensorService:
    """Connects the link, the collector and the released model.

    Args:
        setup: the settings.
        store: the open store.
        on_news: called when a new machine or a label is stored.
        on_health: called when the health changes.

    Attributes:
        training: the window of the model in training, or None. Any thread may set it.
    """

    def __init__(
        self,
        setup: Setup,
        store: ReadingStore,
        on_news: Callable[[], object],
        on_health: Callable[[SensorHealth], object] = lambda _: None,
    ) -> None:
        config = self._config = setup.sensors
        assert config.broker is not None
        self._topics = setup.topics
        self._release = setup.release
        self._on_news = on_news
        label_topic = setup.topics.label("+" if config.has_wildcard else "")
        relay = LabelRelay(setup.store, setup.same_machines, setup.abandoned)
        self._collector = Collector(config, store, label_topic, time.time(), relay)
        offline = messages.encode(SensorStatus(online=False))
        self._link = SensorLink(
            config.broker,
            setup.client_id,
            [label_topic, *(source.topic for source in config.channels.values())],
            lambda message: self._collector.on_message(message, time.time()),
            WillMessage(topic=setup.topics.status, payload=offline, qos=1, retain=True),
        )
        self.training: Window | None = None
        self._current: CurrentModel | None = None
        self._model: LoadedModel | None = None
        self._released: Window | None = None
        self._release_problem = ""
        self._windows: list[Window] = []
        self._on_health = on_health
        self._health: SensorHealth | None = None
        self._results: dict[str, SensorResult] = {}
        self._silence_reported_at = -math.inf
        self._last_time = 0.0
        self._published: set[str] = set()
        self._status = SensorStatus(online=False)
        self._status_at = 0.0

    async def run(self, keeps_running: Callable[[], bool]) -> None:
        """Run until ``keeps_running`` returns false. It is called at least once a second."""
        link = asyncio.create_task(self._link.run())
        try:
            while keeps_running() and not link.done():
                due = self._step(time.time())
                await asyncio.sleep(min(due - time.time(), _MAX_SLEEP_SECONDS))
        finally:
            link.cancel()
            self._collector.save(time.time())
            with suppress(asyncio.CancelledError):
                await link

    def _step(self, now: float) -> float:
        """Do what is due, and return the time of the next results."""
        self._follow_models(now)
        period = self._windows[0][0].period if self._windows else _DEFAULT_RESULT_PERIOD_SECONDS
        grace = min(period / 2, _MAX_LATE_READING_WAIT_SECONDS)
        row = math.floor((now - grace) / period)
        if row * period != self._last_time:
            self._last_time = row * period
            self._results = {}
            for name in self._collector.machines:
                result = self._compute_result(name, row, now)
                if self._release_problem and self._model is None and result.state is ResultState.LEARNING:
                    result = replace(result, state=ResultState.FAILED)
                self._results[name] = result
                self._link.publish(self._topics.result(name), messages.encode(result))
        for name in self._published - self._collector.machines.keys():
            self._link.publish(self._topics.result(name), b"")
        self._published = set(self._collector.machines)
        self._collector.save_if_due(now)
        if self._collector.has_news:
            self._collector.has_news = False
            self._on_news()
        self._publish_status(now)
        self._report_health(now)
        return (row + 1) * period + grace

    def _load_release(self) -> str:
        """Use the latest release. Return why that fails, or an empty string."""
        if self._current is None and is_current_corrupt(self._release):
            return f"{self._release} has a corrupt file. The device downloads the release again once it is connected"
        try:
            self._current = self._current or CurrentModel(self._release)
            if (model := self._current.latest()) is not self._model:
                self._model, self._released = model, _window_of(model)
                self._collector.classes = model.classes
        except NoReleaseError:
            return ""
        except ConfigError as error:
            return str(error)
        return self._current.problem

    def _follow_models(self, now: float) -> None:
        problem = self._load_release()
        if problem and problem != self._release_problem:
            _log.error("the latest release does not load, so it gives no results: %s", problem)
        self._release_problem = problem
        windows = list(dict.fromkeys(window for window in (self._released, self.training) if window))
        if windows != self._windows:
            self._windows = windows
            self._collector.set_windows(windows, now)

    def _compute_result(self, name: str, row: int, now: float) -> SensorResult:
        if not self._windows:
            alarm = self._collector.machines[name].monitor.has_alarm
            return SensorResult(
                time=iso_time(row * _DEFAULT_RESULT_PERIOD_SECONDS), state=ResultState.LEARNING, version=0, alarm=alarm
            )
        series, size = self._windows[0]
        window = self._collector.window(name, row, series, size, now)
        monitor = self._collector.machines[name].monitor
        return monitor.result(row * series.period, window, series, self._model if self._released else None)

    def _publish_status(self, now: float) -> None:
        if abs(now - self._status_at) < _MIN_STATUS_INTERVAL_SECONDS:
            return
        skipped: dict[str, dict[str, int]] = {}
        for (channel, cause), count in sorted(self._collector.skipped.items()):
            skipped.setdefault(channel, {})[cause] = count
        problems = [self._find_storage_problem()]
        problems += (self._config.find_mismatch(series.units) for series, _ in self._windows)
        if self._release_problem:
            problems.append("the latest release does not load. The device's log says why")
        if self._model is not None and self._released is None:
            problems.append("the released model describes no channels. Publish a model from a description")
        status = SensorStatus(online=True, problem=next(filter(None, problems), None), skipped=skipped)
        if status != self._status:
            self._status = status
            self._status_at = now
            self._link.publish(self._topics.status, messages.encode(status))

    def _report_health(self, now: float) -> None:
        broker = ""
        silence = ""
        if self._link.problem:
            broker = f"cannot use the sensors' broker at {self._link.problem}"[:_MAX_PROBLEM_CHARS]
        else:
            silence = self._find_silence()[:_MAX_PROBLEM_CHARS]
        reported = self._health.input if self._health else ""
        if silence and silence != reported:
            if abs(now - self._silence_reported_at) < _SILENCE_REPORT_INTERVAL_SECONDS:
                silence = reported
            else:
                self._silence_reported_at = now
        seconds, span = self._collector.history
        history = f"the shortest history has {seconds / 3600:.1f} hours of readings from {span / 86_400:.1f} days"
        health = SensorHealth(
            broker=broker,
            input=silence,
            store=self._find_storage_problem()[:_MAX_PROBLEM_CHARS] or history,
            fault=self._find_fault()[:_MAX_PROBLEM_CHARS],
        )
        if health != self._health:
            self._health = health
            self._on_health(health)

    @property
    def _calibrations(self) -> dict[str, Any]:
        return dict(self._model.about.get("machines", {})) if self._model else {}

    def _find_storage_problem(self) -> str:
        if self._collector.unerased:
            names = ", ".join(map(repr, sorted(self._collector.unerased)))
            return f"`forget` has not erased {names}, because the disk cannot be written. Send it again after a restart"
        if self._collector.write_problem:
            return "readings and labels are not stored, because the disk cannot be written. The device's log says why"
        if any(entry.get("serial") in self._collector.erased for entry in self._calibrations.values()):
            return "the release still has the statistics of an erased machine. If this lasts, see the device's status"
        return ""

    def _find_silence(self) -> str:
        remedy = "`fleetfed-device check` shows what arrives"
        if not self._collector.machines:
            return f"no sensor has sent a usable reading. {remedy}"
        for name, result in self._results.items():
            machine = f" of {name}" if name else ""
            if dead := self._calibrations.get(name, {}).get("dead"):
                return (
                    f"the readings of {', '.join(dead)}{machine} were unusable for most of a week. The machine adds "
                    f"little to training, and only its other channels are calibrated and scored. {remedy}"
                )
            if result.channels:
                problem = f"the readings of {', '.join(result.channels)}{machine} are {result.state}"
                effect = "These rows do not train"
                if result.state is ResultState.STUCK:
                    effect += ", until the sensor's last changes expire and it counts as constant"
                return f"{problem}. {effect}. {remedy}"
        return ""

    def _find_fault(self) -> str:
        if self._release_problem:
            return f"the sensor process cannot load the latest release: {self._release_problem}"
        for name, machine in self._collector.machines.items():
            if name in self._results and self._results[name].state is ResultState.FAILED:
                return f"the released model gives no result: {machine.monitor.failure}"
        return ""


def _send_health(health: SensorHealth) -> None:
    os.write(1, json.dumps(asdict(health)).encode() + b"\n")


def _window_of(model: LoadedModel) -> Window | None:
    if "series" not in model.about:
        return None
    return build(Series, model.about["series"]), model.about["inputs"][0]["shape"][0]


def _read_training_windows(pipe: IO[bytes], service: SensorService, stop: threading.Event) -> None:
    try:
        with suppress(EOFError):
            while True:
                service.training = pickle.load(pipe)  # noqa: S301 - from the device
    finally:
        stop.set()


def main() -> int:
    """Serve the device's main process until that process ends, and return the exit code."""
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    # Read from a duplicate descriptor, because Python cannot exit while a thread reads sys.stdin.
    pipe = os.fdopen(os.dup(0), "rb")
    setup: Setup = pickle.load(pipe)  # noqa: S301 - from the device
    setup.configure_logging()
    priority.offer_to_oom_killer(500)

    def keeps_running() -> bool:
        # Exit if the model hangs. The device then restarts this process.
        faulthandler.dump_traceback_later(_HANG_TIMEOUT_SECONDS, exit=True)
        return not stop.is_set()

    units = {name: source.unit for name, source in setup.sensors.channels.items()}
    try:
        inherit_readings(setup.store, setup.same_readings)
        with closing(ReadingStore(setup.store, units, max_bytes=setup.max_bytes)) as store:
            service = SensorService(setup, store, lambda: os.write(1, b"\n"), _send_health)
            service.training = pickle.load(pipe)  # noqa: S301 - from the device
            threading.Thread(target=_read_training_windows, args=(pipe, service, stop), daemon=True).start()
            # Lower the priority, so that a flood of messages takes little CPU time away from training.
            priority.lower(_PROCESS_NICE_INCREMENT)
            asyncio.run(service.run(keeps_running))
    except (FleetFedError, OSError) as error:
        _log.error("the sensor process has failed: %s", error)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
