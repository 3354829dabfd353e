"""Remember a site's devices across restarts, because a broker may forget those that are switched off."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

from fleetfed.gateway.members import INVITED, Member, Members
from fleetfed.shared.errors import RemoteProtocolError, StorageError
from fleetfed.shared.schema import Length
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.devices import Labels
from fleetfed.shared.wire.fields import Count, Id
from fleetfed.shared.wire.messages import MemberState, Presence

_log = logging.getLogger(__name__)

KEPT: Final = 60 * 86_400_000
"""Milliseconds for which the file keeps a device that is away. No round waits longer for one."""
REFRESH: Final = 3_600_000
"""Least milliseconds between two writes that change only times, to spare flash memory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RosterEntry:
    """A stored device.

    Attributes:
        serial, labels: as in its presence.
        away: milliseconds for which it has not been ready. Time in which the gateway was off does not count.
        absence: as in `Member`.
    """

    serial: Count
    labels: Labels
    away: Count = 0
    absence: Count = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteRoster:
    """The content of the file."""

    devices: Annotated[dict[Id, RosterEntry], Length(0, limits.MAX_COHORT)]

    def membership(self) -> dict[str, tuple[int, Labels]]:
        """Return the entries without their times."""
        return {name: (each.serial, each.labels) for name, each in self.devices.items()}


class RosterFile:
    """Adds the stored devices to ``members`` as lost ones, and stores later changes."""

    def __init__(self, path: Path, members: Members, *, now: int) -> None:
        self._path, self._members, self._stored = path, members, SiteRoster(devices={})
        self._written = now
        try:
            if path.exists():
                self._stored = codec.decode(SiteRoster, path.read_bytes(), limit=1 << 28)
        except (OSError, RemoteProtocolError) as error:
            _log.warning("cannot read %s (%s). Devices are added again when they connect", path, error)
        for name, each in self._stored.devices.items():
            seen = max(1, now - each.away)
            lost = Presence(state=MemberState.LOST, session=0, since=seen, serial=each.serial, labels=each.labels)
            members.restore_device(name, Member(presence=lost, seen=seen, absence=each.absence))

    def save(self, now: int, *, is_last: bool = False) -> None:
        """Write the file if the membership has changed. Times are written every `REFRESH`, and by the last call."""
        devices = {
            name: RosterEntry(
                serial=each.presence.serial,
                labels=each.presence.labels,
                away=0 if each.state is MemberState.READY else max(0, now - each.seen),
                absence=each.absence,
            )
            for name, each in self._members.devices()
            if each.state in INVITED or (each.state is not MemberState.DISCONNECTED and now - each.seen < KEPT)
        }
        roster, is_due = SiteRoster(devices=devices), is_last or abs(now - self._written) >= REFRESH
        if roster != self._stored and (is_due or roster.membership() != self._stored.membership()):
            try:
                write_atomic(self._path, codec.encode(roster))
                self._stored, self._written = roster, now
            except (OSError, StorageError) as error:
                _log.warning("cannot write %s (%s). Check the disk", self._path, error)
