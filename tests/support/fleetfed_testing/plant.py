"""A pump on a real broker, through plain paho. It also records what devices publish there."""

from __future__ import annotations

import json
import threading
import time
from collections import defaultdict
from typing import Any

import numpy as np
import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion


class Pump:
    """Publishes the tutorial's message in each period, until it is closed."""

    def __init__(self, port: int, period: float) -> None:
        self.flow, self._period = 100.0, period
        self.received: defaultdict[str, list[Any]] = defaultdict(list)
        self._rng, self._stop = np.random.default_rng(0), threading.Event()
        self.client = paho.Client(CallbackAPIVersion.VERSION2)
        self.client.on_connect = self._subscribe
        self.client.on_message = self._receive
        self.client.connect("127.0.0.1", port)
        self.client.loop_start()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _receive(self, _client: object, _data: object, message: paho.MQTTMessage) -> None:
        # `check` tests the broker with an empty message.
        if message.payload:
            self.received[message.topic].append(json.loads(message.payload))

    def _subscribe(self, *_: object) -> None:
        self.client.subscribe("fleetfed/#", 1)

    def _reading(self, at: float) -> dict[str, Any]:
        flow, current = self._rng.normal(1, 0.01, 2) * [self.flow, 10]
        return {"time": at, "flow": flow, "motor": {"current": current}}

    def _run(self) -> None:
        while not self._stop.wait(self._period):
            self.client.publish("pump/sensors", json.dumps(self._reading(time.time())))

    def publish_history(self) -> None:
        batch = [self._reading(time.time() - number * self._period) for number in range(400)]
        self.client.publish("pump/sensors", json.dumps({"metrics": batch}), qos=1)

    def latest(self, device: str, kind: str = "result") -> Any:
        return (self.received[f"fleetfed/{device}/{kind}"] or [{}])[-1]

    def close(self) -> None:
        self._stop.set()
        self._thread.join()
        self.client.disconnect()
        self.client.loop_stop()
        # paho closes its wake-up sockets only when it is freed.
        del self.client
