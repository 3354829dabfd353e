"""The plant of `fleetfed demo --sensors`: simulated pumps that publish to a broker of their own."""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import aiomqtt
import numpy as np

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.embedded.server import EmbeddedBroker
from fleetfed.sdk.local.display import Screen
from fleetfed.sdk.local.layout import HOST
from fleetfed.shared.control.errors import CommandFailedError

DESCRIPTION: Final = Path(__file__).with_name("pumps.toml")
FLOWS: Final = {"pump-1": 30.0, "pump-2": 45.0, "pump-3": 75.0, "pump-4": 120.0, "pump-5": 160.0}
"""The usual flow of each pump, in l/min."""
FAILING: Final = "pump-3"
_UNITS: Final = {"flow": "l/min", "vibration": "mm/s", "current": "A"}
_HISTORY: Final = 900
"""The seconds of earlier readings that a pump delivers, so that nobody has to wait for them."""
_BATCH: Final = 300
_SHOWN_RESULTS: Final = 10
_PATIENCE: Final = 300.0


class Plant:
    """The pumps, and the results that their devices publish."""

    def __init__(self, client: aiomqtt.Client, port: int, seed: int) -> None:
        self._client, self._port = client, port
        self._rng = np.random.default_rng(seed)
        self._fails_at = math.inf
        self._results: dict[str, list[tuple[float, dict[str, Any]]]] = {name: [] for name in FLOWS}
        self._arrived = asyncio.Condition()

    def data_table(self, pump: str) -> dict[str, Any]:
        """Return the ``[data]`` table of a pump's device."""
        channels = {name: {"topic": f"plant/{pump}", "time": "time", "unit": unit} for name, unit in _UNITS.items()}
        return {"sensors": {"broker": {"host": HOST, "port": self._port}, "channels": channels}}

    def _reading(self, pump: str, second: int) -> dict[str, float]:
        """Return a pump's values. Its load swings slowly, and a fault costs it a tenth of its flow."""
        size = FLOWS[pump]
        load = 1 + 0.02 * math.sin(2 * math.pi * second / (40 + size / 4))
        flow, vibration, current = np.array([size, size / 40, size / 12]) * load * self._rng.normal(1, 0.01, 3)
        if pump == FAILING and second >= self._fails_at:
            flow *= 0.9
        return {"time": second, "flow": round(flow, 2), "vibration": round(vibration, 3), "current": round(current, 3)}

    async def publish_readings(self) -> None:
        """Publish a reading of each pump every second, until cancelled."""
        second = math.ceil(time.time())
        while True:
            await asyncio.sleep(second - time.time())
            for pump in FLOWS:
                await self._client.publish(f"plant/{pump}", json.dumps(self._reading(pump, second)))
            second += 1

    async def follow_devices(self) -> None:
        """Send its history to each device that comes online, and record all results, until cancelled."""
        async for message in self._client.messages:
            _, pump, kind = message.topic.value.split("/")
            if pump not in FLOWS or kind not in ("status", "result"):
                continue
            content = json.loads(message.payload)
            if content.get("online"):
                await self._publish_history(pump)
            if content.get("score") is not None:
                self._results[pump] = [*self._results[pump][-_HISTORY:], (time.time(), content)]
                async with self._arrived:
                    self._arrived.notify_all()

    async def _publish_history(self, pump: str) -> None:
        now = math.ceil(time.time())
        for start in range(now - _HISTORY, now, _BATCH):
            batch = [self._reading(pump, second) for second in range(start, start + _BATCH)]
            await self._client.publish(f"plant/{pump}", json.dumps({"metrics": batch}), qos=1)

    async def show_fault(self, screen: Screen, plot: Path) -> None:
        """Let one pump fail, show its alarm, and plot the scores of all pumps.

        Raises:
            CommandFailedError: the devices publish no scores, or no alarm.
        """
        screen.say(f"Each device now scores its pump. To watch: mosquitto_sub -p {self._port} -t 'fleetfed/#' -v")
        self._results = {name: [] for name in FLOWS}
        try:
            async with asyncio.timeout(_PATIENCE), self._arrived:
                await self._arrived.wait_for(lambda: min(map(len, self._results.values())) >= _SHOWN_RESULTS)
                self._fails_at = time.time()
                screen.say(f"{FAILING} loses a tenth of its flow")
                await self._arrived.wait_for(self._alarms)
                at, alarm = self._alarms()[0]
                screen.say(f"Alarm after {at - self._fails_at:.0f} s on fleetfed/{FAILING}/result: {json.dumps(alarm)}")
                await self._arrived.wait_for(lambda: len(self._alarms()) >= _SHOWN_RESULTS)
        except TimeoutError:
            raise CommandFailedError(f"no alarm arrived within {_PATIENCE:g} s. See the devices' logs") from None
        self._plot(plot)
        screen.say(f"Plot of the scores: {plot}")

    def _alarms(self) -> list[tuple[float, dict[str, Any]]]:
        return [(at, result) for at, result in self._results[FAILING] if at > self._fails_at and result["alarm"]]

    def _plot(self, path: Path) -> None:
        from matplotlib.figure import Figure

        figure = Figure(figsize=(7, 3.6), layout="constrained")
        axes = figure.add_subplot(xlabel=f"seconds since {FAILING} lost a tenth of its flow", ylabel="anomaly score")
        for pump, results in self._results.items():
            seconds = [at - self._fails_at for at, _ in results]
            scores = [result["score"] for _, result in results]
            axes.plot(seconds, scores, marker=".", label=f"{pump} ({FLOWS[pump]:g} l/min)")
        axes.axhline(1, color="gray", linestyle="--", label="alarm threshold")
        axes.legend()
        figure.savefig(path, dpi=120)


@asynccontextmanager
async def running_plant(seed: int) -> AsyncIterator[Plant]:
    """Run the pumps and their broker during the block."""
    broker = EmbeddedBroker(BrokerConfig(host=HOST, port=0))
    await broker.start()
    try:
        async with aiomqtt.Client(HOST, broker.port, identifier="plant", protocol=aiomqtt.ProtocolVersion.V5) as client:
            await client.subscribe("fleetfed/+/+", qos=1)
            plant = Plant(client, broker.port, seed)
            tasks = [asyncio.create_task(each) for each in (plant.publish_readings(), plant.follow_devices())]
            try:
                yield plant
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
    finally:
        await broker.stop()
