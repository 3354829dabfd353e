"""The simulated factory of `fleetfed demo --sensors`: pumps that publish to their own MQTT broker."""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import aiomqtt
import numpy as np

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.embedded.server import EmbeddedBroker
from fleetfed.sdk.local.display import Screen
from fleetfed.sdk.local.layout import LOOPBACK_HOST, Settings
from fleetfed.shared.control.errors import CommandFailedError

DETECTOR_DESCRIPTION_FILE: Final = Path(__file__).with_name("pumps.toml")
CLASSIFIER_DESCRIPTION_FILE: Final = Path(__file__).with_name("faults.toml")
DETECTOR_TASK: Final = "alarms"
FLOW_BY_PUMP: Final = {"pump-1": 30.0, "pump-2": 45.0, "pump-3": 75.0, "pump-4": 120.0, "pump-5": 160.0}
"""The usual flow of each pump, in l/min."""
FAILING_PUMP: Final = "pump-3"
_LABELED_FAULT_FLOW_FRACTIONS: Final = {"pump-1": 0.9, "pump-5": 0.86}
"""The pumps that have the fault first, and the fraction of their flow that remains."""
_LABELED_FAULT_SECONDS: Final = 70
_LABELED_NORMAL_SECONDS: Final = 200
_FAULT_LABEL: Final = "valve"
_WINDOW_SECONDS: Final = 30
_UNIT_BY_CHANNEL: Final = {"flow": "l/min", "vibration": "mm/s", "current": "A"}
_HISTORY_SECONDS: Final = 900
"""Each pump delivers earlier readings at the start, so that the demo does not have to wait for data."""
_READINGS_PER_MESSAGE: Final = 300
_PLOTTED_RESULTS_PER_PHASE: Final = 10
_DEMO_STEP_TIMEOUT_SECONDS: Final = 300.0


class Plant:
    """The pumps, and the results that their devices publish."""

    def __init__(self, client: aiomqtt.Client, port: int, seed: int) -> None:
        self._client = client
        self._port = port
        self._rng = np.random.default_rng(seed)
        self._fails_at = math.inf
        self._flow_fractions: dict[str, float] = {}
        self._results: dict[str, list[tuple[float, dict[str, Any]]]] = {name: [] for name in FLOW_BY_PUMP}
        self._classifications: dict[str, dict[str, Any]] = {name: {} for name in FLOW_BY_PUMP}
        self._online: set[str] = set()
        self._has_history: set[str] = set()
        self._arrived = asyncio.Condition()

    def connect(self, settings: Settings, detector: Path) -> Settings:
        """Return a fleet's settings with the pumps' topics, and a second task for this detector. No round starts."""
        tasks = {DETECTOR_TASK: {"model": {"file": str(detector)}}}
        return replace(
            settings,
            data={pump: self._data_table(pump) for pump in FLOW_BY_PUMP},
            tables={**settings.tables, "autostart": False, "tasks": tasks},
            device={**settings.device, "tasks": {DETECTOR_TASK: {}}},
        )

    def _data_table(self, pump: str) -> dict[str, Any]:
        channels = {
            name: {"topic": f"plant/{pump}", "time": "time", "unit": unit} for name, unit in _UNIT_BY_CHANNEL.items()
        }
        return {"sensors": {"broker": {"host": LOOPBACK_HOST, "port": self._port}, "channels": channels}}

    def _reading(self, pump: str, second: int) -> dict[str, float]:
        """Return a pump's values. Its load oscillates slowly, and a fault reduces its flow."""
        size = FLOW_BY_PUMP[pump]
        load = 1 + 0.02 * math.sin(2 * math.pi * second / (40 + size / 4))
        flow, vibration, current = np.array([size, size / 40, size / 12]) * load * self._rng.normal(1, 0.01, 3)
        flow *= self._flow_fractions.get(pump, 1)
        return {"time": second, "flow": round(flow, 2), "vibration": round(vibration, 3), "current": round(current, 3)}

    async def publish_readings(self) -> None:
        """Publish a reading of each pump every second, until cancelled."""
        second = math.ceil(time.time())
        while True:
            await asyncio.sleep(second - time.time())
            for pump in FLOW_BY_PUMP:
                await self._client.publish(f"plant/{pump}", json.dumps(self._reading(pump, second)))
            second += 1

    async def follow_devices(self) -> None:
        """Send the pump's history to each device that comes online, and record all results, until cancelled."""
        async for message in self._client.messages:
            _, sender, kind = message.topic.value.split("/")
            pump, _, task = sender.partition(".")
            if pump not in FLOW_BY_PUMP or kind not in ("status", "result"):
                continue
            content = json.loads(message.payload)
            if kind == "status":
                await self._on_status(pump, sender, is_online=content["online"])
            elif not task:
                self._classifications[pump] = content
            elif content["score"] is not None:
                self._results[pump] = [*self._results[pump][-_HISTORY_SECONDS:], (time.time(), content)]
            async with self._arrived:
                self._arrived.notify_all()

    async def _on_status(self, pump: str, sender: str, *, is_online: bool) -> None:
        if not is_online:
            self._online.discard(sender)
        elif sender not in self._online:
            self._online.add(sender)
            if self._online >= {pump, f"{pump}.{DETECTOR_TASK}"} and pump not in self._has_history:
                self._has_history.add(pump)
                await self._publish_history(pump)

    async def _publish_label(self, pump: str, label: str, since: float, before: float) -> None:
        content = {"label": label, "since": since, "before": before}
        await self._client.publish(f"fleetfed/{pump}/label", json.dumps(content), qos=1)

    async def _publish_history(self, pump: str) -> None:
        now = math.ceil(time.time())
        for start in range(now - _HISTORY_SECONDS, now, _READINGS_PER_MESSAGE):
            batch = [self._reading(pump, second) for second in range(start, start + _READINGS_PER_MESSAGE)]
            await self._client.publish(f"plant/{pump}", json.dumps({"metrics": batch}), qos=1)

    async def _wait_for(self, description: str, condition: Callable[[], object]) -> None:
        async with _timeout_waiting_for(description), self._arrived:
            await self._arrived.wait_for(condition)

    async def label_faults(self, screen: Screen) -> None:
        """Let some pumps fail, show their alarms, label the fault and repair it. No round is needed for that.

        Raises:
            CommandFailedError: the scores, the alarms or their ends did not arrive in time.
        """
        await self._wait_for("score", lambda: all(self._results.values()))
        screen.say(
            f"Each device scores its pump, without a round. To watch: mosquitto_sub -p {self._port} -t 'fleetfed/#' -v"
        )
        faulty = _LABELED_FAULT_FLOW_FRACTIONS
        names = " and ".join(faulty)
        since = self._begin_fault(faulty)
        screen.say(f"The valves of {names} stick for {_LABELED_FAULT_SECONDS} s")
        for pump in faulty:
            await self._show_alarm(pump, screen)
        await asyncio.sleep(since + _LABELED_FAULT_SECONDS - time.time())
        for pump in FLOW_BY_PUMP:
            await self._publish_label(pump, "normal", since - _LABELED_NORMAL_SECONDS, since)
        for pump in faulty:
            await self._publish_label(pump, _FAULT_LABEL, since, time.time())
        self._flow_fractions = {}
        screen.say(f"The owners of {names} label the fault as {_FAULT_LABEL}, and repair it. All label normal time too")
        await self._wait_for(
            "end of the alarms", lambda: not any(self._results[pump][-1][1]["alarm"] for pump in faulty)
        )

    def _begin_fault(self, flow_fractions: dict[str, float]) -> float:
        self._flow_fractions = flow_fractions
        self._fails_at = time.time()
        return self._fails_at

    async def _show_alarm(self, pump: str, screen: Screen) -> None:
        await self._wait_for("alarm", lambda: self._alarms(pump))
        alarm_time, alarm = self._alarms(pump)[0]
        screen.say(
            f"Alarm after {alarm_time - self._fails_at:.0f} s on fleetfed/{pump}.{DETECTOR_TASK}/result: "
            f"{json.dumps(alarm)}"
        )

    async def show_fault(self, screen: Screen, plot: Path) -> None:
        """Let another pump fail, show its alarm and the fault's name, and plot the scores of all pumps.

        Raises:
            CommandFailedError: the scores, the alarm or the fault's name did not arrive in time.
        """
        self._results = {name: [] for name in FLOW_BY_PUMP}
        await self._wait_for("class", lambda: all("label" in result for result in self._classifications.values()))
        await self._wait_for("score", lambda: min(map(len, self._results.values())) >= _PLOTTED_RESULTS_PER_PHASE)
        self._begin_fault({FAILING_PUMP: 0.9})
        screen.say(f"{FAILING_PUMP}, which has never had a fault, loses a tenth of its flow")
        await self._show_alarm(FAILING_PUMP, screen)
        await self._wait_for("alarm", lambda: len(self._alarms(FAILING_PUMP)) >= _PLOTTED_RESULTS_PER_PHASE)
        self._plot(plot)
        screen.say(f"Plot of the scores: {plot}")
        screen.say(f"The classifier needs up to {_WINDOW_SECONDS} s of the fault")
        await asyncio.sleep(self._fails_at + _WINDOW_SECONDS - time.time())
        await self._wait_for(
            "name for the fault", lambda: self._classifications[FAILING_PUMP].get("label") == _FAULT_LABEL
        )
        screen.say(f"On fleetfed/{FAILING_PUMP}/result: {json.dumps(self._classifications[FAILING_PUMP])}")
        labels = ", ".join(
            f"{pump} {result.get('label', result['state'])}" for pump, result in self._classifications.items()
        )
        screen.say(f"{FAILING_PUMP} names a fault that only other pumps had: {labels}")

    def _alarms(self, pump: str) -> list[tuple[float, dict[str, Any]]]:
        return [
            (received_at, result)
            for received_at, result in self._results[pump]
            if received_at > self._fails_at and result["alarm"]
        ]

    def _plot(self, path: Path) -> None:
        from matplotlib.figure import Figure

        figure = Figure(figsize=(7, 3.6), layout="constrained")
        axes = figure.add_subplot(
            xlabel=f"seconds since {FAILING_PUMP} lost a tenth of its flow", ylabel="anomaly score"
        )
        for pump, results in self._results.items():
            seconds = [received_at - self._fails_at for received_at, _ in results]
            scores = [result["score"] for _, result in results]
            axes.plot(seconds, scores, marker=".", label=f"{pump} ({FLOW_BY_PUMP[pump]:g} l/min)")
        axes.axhline(1, color="gray", linestyle="--", label="alarm threshold")
        axes.legend()
        figure.savefig(path, dpi=120)


@asynccontextmanager
async def _timeout_waiting_for(description: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(_DEMO_STEP_TIMEOUT_SECONDS):
            yield
    except TimeoutError:
        raise CommandFailedError(
            f"no {description} arrived within {_DEMO_STEP_TIMEOUT_SECONDS:g} s. See the devices' logs"
        ) from None


@asynccontextmanager
async def running_plant(seed: int) -> AsyncIterator[Plant]:
    """Run the pumps and their broker during the block."""
    broker = EmbeddedBroker(BrokerConfig(host=LOOPBACK_HOST, port=0))
    await broker.start()
    try:
        async with aiomqtt.Client(
            LOOPBACK_HOST, broker.port, identifier="plant", protocol=aiomqtt.ProtocolVersion.V5
        ) as client:
            await client.subscribe("fleetfed/+/+", qos=1)
            plant = Plant(client, broker.port, seed)
            tasks = [asyncio.create_task(coroutine) for coroutine in (plant.publish_readings(), plant.follow_devices())]
            try:
                yield plant
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
    finally:
        await broker.stop()
