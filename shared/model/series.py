"""The part of a model card that specifies which timed readings make up a window.

It never names a topic. Otherwise, the coordinator could make a device learn from any topic of its owner.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Final

from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire import codec

MAX_CHANNELS: Final = 64
MAX_WINDOW_ROWS: Final = 4096
"""The maximum length of a window, a horizon or a gap, in periods."""
DEFAULT_ANOMALY_MARGIN_FACTOR: Final = 1.4
"""The default of ``release.anomaly_margin``."""
MIN_NORMAL_WINDOWS: Final = 200
"""A machine needs this many normal windows before its statistics are used for results."""
SHORT_HISTORY_SECONDS: Final = 86_400
"""A calibration from less than this has not seen a daily cycle, and the machine may still be warming up."""
NOTHING_TO_TRAIN_MESSAGE: Final = (
    "the built-in detector has nothing to train: each device learns what is normal for its machines, and raises alarms "
    "without rounds. To name faults across the fleet, add a classifier (docs/tutorials/sensors.md#add-a-classifier)"
)
EARLIER_DAY_ROWS: Final = 6
"""The rows that `Series.earlier_days` puts before a window."""
_NORMAL_CLASS_NAMES: Final = ("normal", "ok", "good", "healthy")
Period = Annotated[float, Range(0.01, 86_400.0)]
ValidRange = Annotated[tuple[Annotated[float, Range(-1e15, 1e15)], ...], Length(2, 2)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Channel:
    """One measured quantity.

    Attributes:
        name: the name by which the owner's settings refer to it.
        unit: its unit, such as ``degC``.
        range: the smallest and the largest valid value. A reading outside this range counts as missing.
        max_gap: the number of seconds for which a reading stays valid.
    """

    name: Annotated[str, Length(1, 100)]
    unit: Annotated[str, Length(0, 100)] = ""
    range: ValidRange
    max_gap: Annotated[float, Range(0.01, 1e9)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Series:
    """The time series that a model takes. The input has the shape (`day_rows` + window, channels).

    Attributes:
        period: the seconds from one row to the next. Each row's Unix time is a multiple of the period.
        horizon: the rows from a window's last row to a forecaster's target; 0 for other models.
        channels: the columns of a row, in order.
        earlier_days: whether six rows precede a forecaster's window. They hold the value a day earlier, the value a
            week earlier, and the median of seven days. The first three rows are for the time of the window's last row,
            and the other three are for the target's time.
    """

    period: Period
    horizon: Annotated[int, Range(0, MAX_WINDOW_ROWS)] = 0
    channels: Annotated[tuple[Channel, ...], Length(1, MAX_CHANNELS)]
    earlier_days: bool = field(default=False, metadata=codec.MUST_UNDERSTAND)

    @property
    def day_rows(self) -> int:
        """The number of rows from earlier days with which the input begins."""
        return EARLIER_DAY_ROWS if self.earlier_days else 0

    @property
    def names(self) -> list[str]:
        """The channels' names, in order."""
        return [channel.name for channel in self.channels]

    @property
    def units(self) -> dict[str, str]:
        """The unit of each channel, by its name."""
        return {channel.name: channel.unit for channel in self.channels}

    def find_problem(self) -> str:
        """Return how the fields contradict each other, or an empty string."""
        if len(set(self.names)) != len(self.channels):
            return "two channels have the same name"
        if self.earlier_days and not self.horizon:
            return "only a forecaster takes rows from earlier days"
        for channel in self.channels:
            low, high = channel.range
            if not re.fullmatch(r"[\w-]+( [\w-]+)*", channel.name) or not channel.unit.isprintable():
                return f"channel {channel.name!r} needs a name of letters, digits, _ and -, and a printable unit"
            if not low < high:
                return f"the range of channel {channel.name} must rise, but is {low:g} to {high:g}"
            if not self.period <= channel.max_gap <= MAX_WINDOW_ROWS * self.period:
                limits = f"{self.period:g} to {MAX_WINDOW_ROWS * self.period:g} seconds"
                return f"max_gap of channel {channel.name} must be {limits}, but is {channel.max_gap:g}"
        return ""


def find_normal_class(names: Sequence[str]) -> int | None:
    """Return the index of the class that means a healthy machine, or None."""
    lowered = [name.lower() for name in names]
    return next((lowered.index(name) for name in _NORMAL_CLASS_NAMES if name in lowered), None)
