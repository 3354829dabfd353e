"""Notice when several tags or senders supply one channel of one machine."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from fleetfed.shared.data.sensor_config import MAX_MACHINES_PER_DEVICE

_SENDER_CHANGE_SETTLE_SECONDS: Final = 3600.0
"""A sender that has been the only one for this long has replaced the previous one."""
_MAX_TRACKED_MACHINES: Final = 4 * MAX_MACHINES_PER_DEVICE
_MAX_SENDER_FIELDS: Final = 32


@dataclass(slots=True)
class _LatestSender:
    names: dict[int, int]
    """Maps each identifying field's path to its value. Both are hashed, so that long names use little memory."""
    changed_at: float = -math.inf
    time: float = -math.inf
    value: float = 0.0


class Senders:
    """The latest sender of one channel, for each machine. All times are Unix seconds.

    Attributes:
        fields: the identifying fields whose values differed at the latest change of sender.
    """

    def __init__(self) -> None:
        self.fields: list[str] = []
        self._latest: dict[str, _LatestSender] = {}

    def record_sender(self, machine: str, sender: dict[str, str], now: float) -> None:
        """Remember the fields that name a record's sender."""
        latest = self._latest.pop(machine, None) or _LatestSender({})
        self._latest[machine] = latest
        if len(self._latest) > _MAX_TRACKED_MACHINES:
            del self._latest[next(iter(self._latest))]
        if changed := [path for path, text in sender.items() if latest.names.get(hash(path)) not in (None, hash(text))]:
            self.fields = changed
            latest.changed_at = now
        if sender:
            latest.names = {hash(path): hash(sender[path]) for path in list(sender)[:_MAX_SENDER_FIELDS]}

    def are_mixed(self, machine: str, now: float) -> bool:
        """Return whether the sender has changed recently."""
        return machine in self._latest and abs(now - self._latest[machine].changed_at) < _SENDER_CHANGE_SETTLE_SECONDS

    def contradicts(self, machine: str, time: float, value: float) -> bool:
        """Remember a reading, and return whether it differs from the first consecutive reading with this time."""
        latest = self._latest.get(machine, _LatestSender({}))
        if time != latest.time:
            latest.time = time
            latest.value = value
        return value != latest.value
