"""Turn MQTT messages into readings and labels, and count what is skipped. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from fleetfed.device.sensors.buffer import Demand, Window
from fleetfed.shared.data.readings import payloads
from fleetfed.shared.data.readings.payloads import Cause, Skipped, SkippedError
from fleetfed.shared.data.readings.recording import Stretch
from fleetfed.shared.data.retention import EARLIEST
from fleetfed.shared.data.sensor_config import SensorConfig
from fleetfed.shared.mqtt.message import Message

AHEAD: Final = 60.0
"""Seconds by which a sensor's clock may be ahead."""


class Reading(NamedTuple):
    """One valid reading, with its Unix time in seconds."""

    machine: str
    channel: str
    time: float
    value: float


class Decoder:
    """Decodes the messages on the channels' topics.

    Attributes:
        demands: what the models need of each channel.
        skipped: the skipped input so far.
    """

    def __init__(self, config: SensorConfig) -> None:
        self._config = config
        self.demands = dict.fromkeys(config.channels, Demand())
        self.skipped = Skipped()

    def use(self, windows: Sequence[Window]) -> None:
        """Follow the channels of these models."""
        self.demands = {name: Demand.of(name, windows) for name in self._config.channels}

    def readings(self, message: Message, now: float) -> Iterator[Reading]:
        """Yield the readings in a message that arrived at this Unix time."""
        documents = None
        for name, source in self._config.channels.items():
            try:
                machine = payloads.machine_of(source.topic, message.topic)
                if machine is None:
                    continue
                if message.retain and not source.time:
                    raise SkippedError(Cause.RETAINED)
                documents = documents or payloads.parse(message.payload)
            except SkippedError as error:
                self.skipped[name, error.cause] += 1
                continue
            for document in documents:
                try:
                    yield self._reading(machine, name, document, now)
                except SkippedError as error:
                    self.skipped[name, error.cause] += 1

    def _reading(self, machine: str, name: str, document: Any, now: float) -> Reading:
        source, demand = self._config.channels[name], self.demands[name]
        value = payloads.value_of(document, name, source)
        time = payloads.time_of(document, source.time) if source.time else now
        if not max(EARLIEST, now - self._config.keep_seconds) <= time <= now + AHEAD:
            raise SkippedError(Cause.BAD_TIME)
        if not demand.low <= value <= demand.high:
            raise SkippedError(Cause.OUT_OF_RANGE)
        return Reading(machine, name, time, value)


def decode_label(message: Message, now: float) -> Stretch | None:
    """Return the stretch in a `SensorLabel`, or None if it asks to forget the machine.

    Raises:
        SkippedError: the message is invalid, or is a retained copy, which would override later corrections.
    """
    if message.retain:
        raise SkippedError(Cause.RETAINED)
    document = payloads.parse(message.payload)[0]
    if document == {"label": "forget"}:
        return None
    # A misspelled end would otherwise label everything up to now.
    if not isinstance(document, dict) or document.keys() - {"before"} != {"label", "since"}:
        raise SkippedError(Cause.BAD_LABEL)
    label = payloads.label_of(document["label"])
    if not label:
        raise SkippedError(Cause.BAD_LABEL)
    since = payloads.time_of(document, "since")
    before = now if document.get("before") is None else payloads.time_of(document, "before")
    if not since < before <= now + AHEAD:
        raise SkippedError(Cause.BAD_TIME)
    return Stretch(since, before, label)
