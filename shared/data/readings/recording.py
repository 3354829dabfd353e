"""The readings and labels of one machine."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np

from fleetfed.shared.data.names import find_name, name_key
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.series import find_normal_class

READING_DTYPE: Final = np.dtype([("time", "<f8"), ("value", "<f4")])
"""One reading: its Unix time in seconds, and its value in the channel's unit."""
ALARM_LABEL: Final = ""
"""Marks a stretch that raised an alarm. Any label from the owner overrides it."""
OPEN_END_UNIX_SECONDS: Final = 1e11
"""The end of an alarm that is still open."""
_NORMAL_LABELS: Final = frozenset({"normal", "0", "false", "no", "none", "ok", "good", "healthy"})


class Stretch(NamedTuple):
    """A label for the Unix times from ``since`` up to, but not including, ``before``."""

    since: float
    before: float
    label: str

    @property
    def is_normal(self) -> bool:
        """Whether the label declares the stretch free of faults. Some data sets end each label with a period."""
        return name_key(self.label).removesuffix(".") in _NORMAL_LABELS

    def find_class(self, names: Sequence[str]) -> int | None:
        """Return the class that the label names, ignoring case, or that it gives by number; otherwise None."""
        if self.label in names:
            return names.index(self.label)
        normal = find_normal_class(names)
        if matches := find_name(self.label, names):
            return matches[0]
        if self.is_normal and normal is not None:
            return normal
        # The label 0 always means normal. So numeric labels are ambiguous if the normal class has another index.
        if self.label.isdecimal() and int(self.label) < len(names) and not normal:
            return int(self.label)
        return None


@dataclass(frozen=True, slots=True, eq=False)
class Recording:
    """What is known about one machine.

    Attributes:
        readings: an array of `READING_DTYPE` for each channel's name, in any order.
        stretches: alarms and labels. A later one overrides an earlier one.
        serial: distinguishes this machine from an erased one with the same name; 0 for a log, or if it was lost.
    """

    readings: dict[str, Array] = field(default_factory=dict)
    stretches: list[Stretch] = field(default_factory=list)
    serial: int = 0
