"""Try the real sensor process on synthetic readings of one machine, which end with a fault."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.dry_run import TRIAL_NAME
from fleetfed.device.dry_run.plant import ScriptedPlant
from fleetfed.device.dry_run.watch import JobFailedError, Watch
from fleetfed.device.sensors.messages import ResultState, iso_time
from fleetfed.device.sensors.supervisor import SensorProcess, Setup
from fleetfed.device.serving.directory import ReleaseDirectory
from fleetfed.device.serving.release import describe
from fleetfed.device.storage.records import HeldModel
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Signals
from fleetfed.device.training.work import Calibrate
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings.store import read_recording
from fleetfed.shared.data.sensor_config import ChannelSource, SensorBroker, SensorConfig
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.series import DEFAULT_ANOMALY_MARGIN_FACTOR, MIN_NORMAL_WINDOWS, Channel, Series

_READING_PERIOD_SECONDS: Final = 600.0
"""This replaces the model's period, so that the readings stay valid however slowly the process starts."""
_DEFAULT_CHANNEL: Final = Channel(name="value", range=(0.0, 1.0), max_gap=_READING_PERIOD_SECONDS)
_ROWS_PER_MESSAGE: Final = 20


class SensorDryRun:
    """Runs the sensor process twice: `try_reading`, and then `try_results`.

    Both raise `FleetFedError` if the process fails. A broken FleetFed release may also raise anything else.

    Args:
        real_sensors: The device's real sensor settings. Only `SensorConfig.has_wildcard` is used.
        card: The latest model's card; None without one.
        directory: An empty directory for the state.
    """

    def __init__(self, real_sensors: SensorConfig, card: ModelCard | None, directory: Path) -> None:
        series = (
            card.series
            if card and card.series
            else Series(period=_READING_PERIOD_SECONDS, channels=(_DEFAULT_CHANNEL,))
        )
        channels = tuple(replace(channel, max_gap=3 * _READING_PERIOD_SECONDS) for channel in series.channels)
        self._series = replace(series, period=_READING_PERIOD_SECONDS, channels=channels)
        self._card = replace(card, series=self._series) if card and card.series else None
        window = self._card.input_shape[0] if self._card else 1
        self._faulty_rows = window + 2
        self._rows = 2 * MIN_NORMAL_WINDOWS + window + self._faulty_rows
        self._machine = "machine" if real_sensors.has_wildcard else ""
        topic = "readings/+" if real_sensors.has_wildcard else "readings/machine"
        sources = {}
        for index, channel in enumerate(channels):
            field = f"fields.c{index}"
            sources[channel.name] = ChannelSource(topic=topic, field=field, time="timestamp", unit=channel.unit)
        sensors = SensorConfig(broker=SensorBroker(host="localhost"), channels=sources, keep_days=365)
        self._config = DeviceConfig(
            identity=directory,
            state=directory,
            broker=DeviceEndpoint(host="localhost"),
            data=DataConfig(sensors=sensors),
        )
        self._setup = Setup.for_task(self._config.data, directory, device=TRIAL_NAME, task="")

    def try_reading(self) -> None:
        """Send readings and a label, and check that they are stored."""
        with self._running(list(self._messages())) as (plant, watch):
            watch.wait(lambda: not plant.unconfirmed, "take the readings from their topics")
        stored = read_recording(self._setup.store, self._machine, self._series.units)
        count = min(map(len, stored.readings.values()))
        if count != self._rows or len(stored.stretches) != 1:
            raise JobFailedError(
                f"the sensor process stored {count} of {self._rows} readings and {len(stored.stretches)} of 1 labels"
            )

    def try_results(self, file: Path | None) -> None:
        """Release the model's file, if it takes readings, and check the first result after a restart."""
        card = self._card
        expected = ResultState.LEARNING
        if card is not None and file is not None:
            self._release(card, file)
            expected = ResultState.OK
        topics = self._setup.topics
        with self._running([]) as (plant, watch):
            payload = watch.wait(lambda: plant.received.get(topics.result(self._machine)), "publish a result")
            watch.wait(lambda: plant.received.get(topics.status), "publish its status")
        result = json.loads(payload)
        if result["state"] != expected:
            raise JobFailedError(f"the state of a result is {result['state']}, expected {expected}")
        # Without scaling on the device, the synthetic normal readings may score as high as the fault.
        if card is not None and card.is_detector and card.scales_on_device and not result.get("alarm"):
            raise JobFailedError("readings far outside the machine's normal range raised no alarm")

    def _release(self, card: ModelCard, file: Path) -> None:
        model = HeldModel(version=1, sha256=hashlib.sha256(file.read_bytes()).digest(), card=bytes(32))
        calibration = Calibrate(card, file, DEFAULT_ANOMALY_MARGIN_FACTOR)(TfliteTrainer(self._config), Signals())
        release_info = describe(model, card, np.empty(0)) | calibration
        ReleaseDirectory(self._setup.release).put(file, card.encode(), release_info)

    @contextmanager
    def _running(self, messages: Sequence[tuple[str, bytes]]) -> Iterator[tuple[ScriptedPlant, Watch]]:
        def on_event(_: object) -> None:
            if process.fault:
                watch.fail(process.fault)

        with Watch() as watch, closing(ScriptedPlant(messages)) as plant:
            setup = replace(self._setup, sensors=replace(self._setup.sensors, broker=plant.address))
            with closing(SensorProcess(setup, on_event)) as process:
                process.set_model(self._card)
                process.start()
                yield plant, watch

    def _messages(self) -> Iterator[tuple[str, bytes]]:
        """Yield the readings, in turn as JSON and as line protocol, and then a label for the fault."""
        rng = np.random.default_rng(0)
        shares = rng.uniform(0.495, 0.505, (self._rows, len(self._series.channels)))
        faulty = shares[-self._faulty_rows :]
        faulty += rng.choice([-0.45, 0.45], faulty.shape)
        low, high = np.array([channel.range for channel in self._series.channels]).T
        values = low + shares * (high - low)
        last = time.time() // _READING_PERIOD_SECONDS * _READING_PERIOD_SECONDS
        times = [round(last - age * _READING_PERIOD_SECONDS) for age in reversed(range(self._rows))]
        for number, start in enumerate(range(0, self._rows, _ROWS_PER_MESSAGE)):
            part = slice(start, start + _ROWS_PER_MESSAGE)
            encode = _as_lines if number % 2 else _as_json
            yield "readings/machine", encode(dict(zip(times[part], values[part].tolist(), strict=True))).encode()
        label = {"label": "fault", "since": iso_time(times[-self._faulty_rows])}
        yield self._setup.topics.label(self._machine), json.dumps(label).encode()


def _as_json(rows: dict[int, list[float]]) -> str:
    metrics = []
    for timestamp, row in rows.items():
        metrics.append({"timestamp": timestamp, "fields": {f"c{index}": value for index, value in enumerate(row)}})
    return json.dumps({"metrics": metrics})


def _as_lines(rows: dict[int, list[float]]) -> str:
    lines = []
    for timestamp, row in rows.items():
        fields = ",".join(f"c{index}={value}" for index, value in enumerate(row))
        lines.append(f"machine {fields} {timestamp}")
    return "\n".join(lines)
