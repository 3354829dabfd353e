"""Listen briefly for ``fleetfed-device check``, and describe what each channel receives. Nothing is stored."""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from fleetfed.device.sensors.decoder import Decoder, Reading
from fleetfed.device.sensors.link import SensorLink
from fleetfed.device.sensors.probe import probe_broker
from fleetfed.shared.data.readings.payloads import Cause, SkippedError, machine_of
from fleetfed.shared.data.sensor_config import MAX_MACHINES_PER_DEVICE, SensorConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.mqtt.message import Message

_CONNECT_TIMEOUT_SECONDS: Final = 5.0
_MAX_SHOWN_PAYLOAD_BYTES: Final = 200
_REMEDIES: Final = {
    Cause.TOO_LARGE: "A payload may have 64 KiB and 1,000 readings",
    Cause.NOT_JSON: "For a bare number, omit `field`",
    Cause.NO_FIELD: "Set `field` to the value's path, such as ENERGY.Power, or omit it for a bare number",
    Cause.NOT_A_NUMBER: "Check `field` and the sensor",
    Cause.RETAINED: "A retained message has no age, so it counts only with `time`",
    Cause.BAD_TIME: "A time needs an offset, and both clocks must be right. Omit `time` to use the arrival",
    Cause.OUT_OF_RANGE: "Check the sensor, `scale` and `offset`",
    Cause.AMBIGUOUS: "Several tags, senders or values fit. Select one with `where`, or set `time` for a batch",
    Cause.BAD_QUALITY: "The gateway marks the value as bad. Check its connection to the sensor",
    Cause.BAD_MACHINE: "The text at the + must be a printable name of 1 to 100 characters",
}


def listen_to_sensors(config: SensorConfig, card: ModelCard | None, seconds: float) -> Iterator[str]:
    """Yield lines for the person at the device.

    Raises:
        ConfigError: the broker cannot be used, a unit is wrong, or a channel's messages are unusable or mixed.
    """
    yield f"sensors    listening for {seconds:g} s"
    listener = _ChannelListener(config, card)
    version5 = asyncio.run(listener.run(seconds))
    for name in config.channels:
        yield from listener.describe(name)
    assert config.broker is not None
    outcome = asyncio.run(probe_broker(config.broker, config.results.rstrip("/") or "fleetfed", version5=version5))
    yield f"sensors    {outcome}"
    if card and card.series and (problem := config.find_mismatch(card.series.units)):
        raise ConfigError(problem)
    if mixed := listener.mixed_channels():
        raise ConfigError(f"the messages for {', '.join(mixed)} are ambiguous. Set `where` in data.sensors.channels")
    if unusable := listener.unusable_channels():
        raise ConfigError(f"no message for {', '.join(unusable)} was usable. Correct data.sensors.channels")


class _ChannelListener:
    def __init__(self, config: SensorConfig, card: ModelCard | None) -> None:
        self._config = config
        self._decoder = Decoder(config)
        if card is not None and card.series is not None:
            self._decoder.set_windows([(card.series, card.input_shape[0])])
        self._counts: Counter[str] = Counter()
        self._latest: dict[str, dict[str, tuple[Reading, float]]] = {name: {} for name in config.channels}
        self._examples: dict[tuple[str, Cause], bytes] = {}
        self._payloads: dict[str, bytes] = {}

    async def run(self, seconds: float) -> bool:
        """Listen, and return whether the broker speaks MQTT 5."""
        assert self._config.broker is not None
        topics = [source.topic for source in self._config.channels.values()]
        link = SensorLink(self._config.broker, f"fleetfed-check-{os.urandom(4).hex()}", topics, self._on_message)
        link_task = asyncio.create_task(link.run())
        try:
            await asyncio.wait_for(link.subscribed.wait(), max(seconds, _CONNECT_TIMEOUT_SECONDS))
            await asyncio.sleep(seconds)
        except TimeoutError:
            raise ConfigError(f"the sensors' broker at {link.problem}. Check data.sensors.broker") from None
        finally:
            link_task.cancel()
            with suppress(asyncio.CancelledError):
                await link_task
        return link.version5

    def _on_message(self, message: Message) -> None:
        now = time.time()
        for name, source in self._config.channels.items():
            with suppress(SkippedError):
                if machine_of(source.topic, message.topic) is not None:
                    self._payloads[name] = message.payload[:_MAX_SHOWN_PAYLOAD_BYTES]
        for reading in self._decoder.readings(message, now):
            self._counts[reading.channel] += 1
            latest = self._latest[reading.channel]
            if reading.machine in latest or len(latest) < MAX_MACHINES_PER_DEVICE:
                latest[reading.machine] = reading, now - reading.time
        for key in self._decoder.skipped:
            self._examples.setdefault(key, message.payload[:_MAX_SHOWN_PAYLOAD_BYTES])

    def describe(self, name: str) -> Iterator[str]:
        source = self._config.channels[name]
        skipped = {cause: count for (channel, cause), count in self._decoder.skipped.items() if channel == name}
        yield f"channel    {name}: {self._counts[name]} readings on {source.topic}"
        for machine, (reading, age) in sorted(self._latest[name].items()):
            delay = f", {age:.1f} s old on arrival" if source.time else ""
            yield f"           {machine or 'latest'}: {reading.value:g} {source.unit}{delay}"
        all_machines = {machine for latest in self._latest.values() for machine in latest if machine}
        for machine in sorted(all_machines - self._latest[name].keys()):
            yield f"           {machine}: no reading"
        for cause, count in skipped.items():
            example = self._examples[name, cause].decode(errors="replace")
            yield f"           {count} skipped as {cause}, such as {example!r}. {_REMEDIES[cause]}"
        if fields := self._decoder.senders[name].fields:
            yield f'           `where` needs {fields}: a value, "+" for the machine, or "*" for any value'
        if self._counts[name] or skipped:
            return
        if name in self._payloads:
            example = self._payloads[name].decode(errors="replace")
            yield f"           `where` selected nothing in messages such as {example!r}. Check it, or raise --listen"
        else:
            yield "           No message arrived. Check the topic and the broker's ACL, or raise --listen"

    def mixed_channels(self) -> list[str]:
        return [name for name, senders in self._decoder.senders.items() if senders.fields]

    def unusable_channels(self) -> list[str]:
        faulty = {name for name, cause in self._decoder.skipped if cause is not Cause.RETAINED}
        return sorted(faulty - self._counts.keys())
