"""The owner's settings that say where a model's channels come from. This module does not import NumPy."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.schema import Length, Range

MAX_MACHINES_PER_DEVICE: Final = 32
"""The limit on the machines that one device serves."""
_DEFAULT_KEEP_DAYS: Final = 28.0
_Text = Annotated[str, Length(0, 500)]
ANY_VALUE: Final = "*"
"""In ``where``, this declares that a field does not distinguish senders."""


def has_wildcard(pattern: object) -> bool:
    """Return whether a topic or a value of ``where`` has a level that is ``+``."""
    return "+" in str(pattern).split("/")


@dataclass(frozen=True, slots=True, kw_only=True)
class SensorBroker:
    """The broker that the sensors publish to. It never sees the fleet's credentials.

    Attributes:
        host: The host name or address of the sensors' broker.
        port: Its TCP port. 0 selects 1883, or 8883 with TLS.
        tls: Whether to use TLS.
        ca: The PEM file with the trusted CA certificates. Defaults to this machine's certificate authorities.
        username: The MQTT user name.
        password_file: The file that contains the MQTT password.
    """

    host: Annotated[str, Length(1, 253)]
    port: Annotated[int, Range(0, 65535)] = 0
    tls: bool = False
    ca: Path | None = None
    username: _Text = ""
    password_file: Path | None = None

    def __post_init__(self) -> None:
        if "/" in self.host or "@" in self.host or self.host.count(":") == 1:
            raise ConfigError("`host` must be a host name or an address. Set `port` and `username` separately")
        if self.ca and not self.tls:
            raise ConfigError("`ca` needs tls = true")
        if self.password_file and not self.username:
            raise ConfigError("`password_file` needs a `username`")


@dataclass(frozen=True, slots=True, kw_only=True)
class ChannelSource:
    """Where one channel's readings come from.

    Attributes:
        topic: The MQTT topic. One ``+`` stands for the name of a machine.
        field: The value's path in a message or a log's record, such as ``DS18B20.Temperature``.
        where: The fields that a record must have, such as ``{ name = "Flow" }``. The value ``+`` stands for the name
            of a machine, and ``*`` for any value.
        time: The path of the reading's time. For a message, the default is its arrival time. ``Date+Time`` joins a
            log's columns.
        time_format: The format of a log's times, or of only their dates, such as ``%d/%m/%Y``.
        unit: The unit after ``scale`` and ``offset``. It must match the model's unit.
        scale, offset: The conversion ``value * scale + offset``.
    """

    topic: _Text = ""
    field: _Text = ""
    where: dict[str, str | int | bool] = dataclasses.field(default_factory=dict)
    time: _Text = ""
    time_format: _Text = ""
    unit: _Text = ""
    scale: Annotated[float, Range(-1e15, 1e15)] = 1.0
    offset: Annotated[float, Range(-1e15, 1e15)] = 0.0

    def __post_init__(self) -> None:
        wildcards = self.topic.split("/").count("+")
        if "#" in self.topic or wildcards > 1 or wildcards != self.topic.count("+") or not self.topic.isprintable():
            raise ConfigError(f"topic {self.topic!r} is invalid. It may have one level that is +, and no #")
        if wildcards + sum(str(value).count("+") for value in self.where.values() if has_wildcard(value)) > 1:
            raise ConfigError("`topic` and `where` have more than one +. Keep the one that names the machine")

    @property
    def has_wildcard(self) -> bool:
        """Whether the topic or a field names the machine."""
        return any(map(has_wildcard, (self.topic, *self.where.values())))


@dataclass(frozen=True, slots=True, kw_only=True)
class SensorConfig:
    """The ``[data.sensors]`` table (docs/how-to/sensors.md).

    Attributes:
        broker: The sensors' broker. Without it, ``data.path`` is a log of readings.
        channels: The source of each of the model's channels (docs/how-to/sensors.md).
        results: The prefix of this device's topics for results, labels and status. Defaults to ``fleetfed/`` and the
            device's ID.
        keep_days: The number of days for which readings from topics are stored, including labeled faults. If omitted,
            readings expire after 28 days, except for labeled faults, some readings before each, and one stretch that
            is labeled normal.
    """

    broker: SensorBroker | None = None
    channels: dict[str, ChannelSource] = dataclasses.field(default_factory=dict)
    results: _Text = ""
    keep_days: Annotated[float, Range(0.01, 3650.0)] | None = None

    def __post_init__(self) -> None:
        if "+" in self.results or "#" in self.results or not self.results.isprintable():
            raise ConfigError(f"results {self.results!r} must have no wildcard. The machine's name is appended to it")
        if self.results and self.broker is None:
            raise ConfigError("`results` needs `broker`. A log trains a model, but gives no results")
        if self.broker is not None and not self.channels:
            raise ConfigError('`broker` needs channels, such as channels.flow = { topic = "pump/flow", unit = "l/s" }')
        for name, source in self.channels.items():
            if self.broker is not None and not source.topic:
                raise ConfigError(f"channels.{name} needs a `topic`")
            if self.broker is not None and source.time_format:
                raise ConfigError(f"channels.{name}.time_format is only for logs. Messages need ISO 8601 or Unix time")
            if self.has_wildcard and not source.has_wildcard:
                raise ConfigError(f"channels.{name} needs a + in `topic` or `where`, because another channel has one")

    @property
    def has_wildcard(self) -> bool:
        """Whether the channels name several machines. Otherwise, the only machine has the empty name."""
        return any(source.has_wildcard for source in self.channels.values())

    @property
    def keep_seconds(self) -> float:
        """The age beyond which ordinary readings are deleted."""
        return 86_400 * (self.keep_days or _DEFAULT_KEEP_DAYS)

    @property
    def keeps_faults(self) -> bool:
        """Whether labeled faults outlast `keep_seconds`. An explicit ``keep_days`` applies to faults too."""
        return self.keep_days is None

    def has_same_machines(self, other: SensorConfig) -> bool:
        """Return whether machine names mean the same in both settings. Unnamed machines must share a source."""
        # The brokers must be the same. Otherwise, a publisher on one could erase the machines of the other.
        if len({config.broker and (config.broker.host, config.broker.port) for config in (self, other)}) > 1:
            return False
        if self.has_wildcard or other.has_wildcard:
            return self.has_wildcard and other.has_wildcard
        sources = [(source.topic, source.where) for source in self.channels.values()]
        return any((source.topic, source.where) in sources for source in other.channels.values())

    def find_mismatch(self, units: Mapping[str, str]) -> str:
        """Return why these settings cannot supply a model's channels in these units, or an empty string."""
        for name, unit in units.items():
            source = self.channels.get(name)
            setting = f"data.sensors.channels.{name}"
            # A log has defaults for everything.
            if self.broker is None and (source is None or not source.unit):
                continue
            if source is None:
                return f'the model needs the channel {name}. Add {setting} = {{ topic = "…", unit = "{unit}" }}'
            if source.unit != unit:
                remedy = "Set it, and convert the readings with `scale` and `offset` if they have another unit"
                return f'the model takes {name} in "{unit}", but {setting}.unit is "{source.unit}". {remedy}'
        return ""
