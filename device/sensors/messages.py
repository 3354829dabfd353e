"""The JSON messages on the sensors' broker, and their topics."""

from __future__ import annotations

import json
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime
from enum import StrEnum
from typing import Final

_NULLABLE_FIELDS: Final = ("score", "channel")
"""A detector's results always have the same keys, because a consumer's template fails on a missing one."""


class ResultState(StrEnum):
    """Whether a result has the model's output, and if not, why."""

    OK = "ok"
    LEARNING = "learning"
    MISSING = "missing"
    STUCK = "stuck"
    FAILED = "failed"


@dataclass(frozen=True, slots=True, kw_only=True)
class SensorResult:
    """The result for one machine and one period. Only forecast and class fields may be absent.

    Attributes:
        time: The time of the window's last row, in ISO 8601.
        state: `ok`, `learning` until there is a release and enough data, `missing` or `stuck` for a faulty
            sensor, or `failed` if no release loads or the model's output is unusable.
        version: The released model version, or 0 for none.
        channels: The channels that are missing or stuck. A value outside its range counts as missing.
        score: A detector's score, as a multiple of the machine's threshold, or null. While a sensor is missing or
            stuck, it uses the other channels.
        alarm: Whether an alarm is open. It follows the score or a fault's label with an on-delay and an off-delay.
        channel: The channel that most likely causes the score, or null without a score.
        short_history: Whether alarms rest on less than a day of this machine's normal readings. They are then more
            often false.
        forecast: A forecaster's value for each channel.
        forecast_time: The time that the forecast is for.
        label: A classifier's class.
        probability: The probability of that class, if the model returns probabilities.
    """

    time: str
    state: ResultState
    version: int
    channels: tuple[str, ...] = ()
    score: float | None = None
    alarm: bool = False
    channel: str | None = None
    short_history: bool = False
    forecast: dict[str, float] | None = None
    forecast_time: str | None = None
    label: str | None = None
    probability: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SensorLabel:
    """The owner's label for a stretch of one machine's readings. A later label overrides an earlier one.

    Attributes:
        label: `normal`, or the name of a class or a fault.
        since: The start, as ISO 8601 with an offset or as Unix time. Only the label `forget`, which erases the
            machine, has none.
        before: The end, in the same form. Defaults to the message's arrival.
    """

    label: str | int
    since: str | float | None = None
    before: str | float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SensorStatus:
    """The state of a device. Its MQTT will is this message with `online` false.

    Attributes:
        online: Whether the device publishes results. Otherwise, its retained results are stale.
        problem: Reports that the settings do not fit the model, that the latest release does not load, or that the
            device cannot store or erase readings.
        skipped: Counts of skipped input since the device started, by channel and cause.
    """

    online: bool
    problem: str | None = None
    skipped: dict[str, dict[str, int]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class SensorTopics:
    """The topics of one device. The machine's topic level is omitted if its name is empty."""

    prefix: str

    @property
    def status(self) -> str:
        """The topic of `SensorStatus`."""
        return f"{self.prefix}/status"

    def result(self, machine: str) -> str:
        """Return the topic of `SensorResult`."""
        return "/".join(filter(None, (self.prefix, machine, "result")))

    def label(self, machine: str) -> str:
        """Return the topic of `SensorLabel`."""
        return "/".join(filter(None, (self.prefix, machine, "label")))


def encode(message: SensorResult | SensorStatus) -> bytes:
    """Return a message as JSON."""
    values = {entry.name: getattr(message, entry.name) for entry in fields(message)}
    present = {name: value for name, value in values.items() if value is not None or name in _NULLABLE_FIELDS}
    return json.dumps(present, allow_nan=False).encode()


def iso_time(seconds: float) -> str:
    """Format a Unix time in UTC."""
    return datetime.fromtimestamp(seconds, UTC).isoformat().replace("+00:00", "Z")
