"""Remember a site's devices across restarts, because a broker may forget those that are switched off."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Final

from fleetfed.gateway.members.site import PRESENT_STATES, Member, Members
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RemoteProtocolError, StorageError
from fleetfed.shared.schema import Length
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.devices import Labels
from fleetfed.shared.wire.fields import Count, Id
from fleetfed.shared.wire.messages import MemberState, Presence

_log = logging.getLogger(__name__)

MAX_AWAY_MS: Final = 60 * 86_400_000
"""A device that has been away for this long is dropped from the file. No round would still wait for it."""
MIN_TIMESTAMP_WRITE_INTERVAL_MS: Final = 3_600_000
"""Writes that change only times are at least this far apart, to spare flash memory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RosterEntry:
    """A stored device.

    Attributes:
        serial, labels, software, release: as in the device's presence.
        away: milliseconds for which the device has not been ready. Time in which the gateway was off does not count.
        absence: as in `Member`.
    """

    serial: Count
    labels: Labels
    away: Count = 0
    absence: Count = 0
    software: Annotated[str, Length(0, 100)] = field(default="", metadata=codec.SPARSE)
    release: Count = field(default=0, metadata=codec.SPARSE)


_Entries = Annotated[dict[Id, RosterEntry], Length(0, limits.MAX_COHORT_DEVICES)]


def _without_times(entries: _Entries) -> dict[str, object]:
    return {name: (entry.serial, entry.labels, entry.software, entry.release) for name, entry in entries.items()}


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteRoster:
    """The content of the file.

    Attributes:
        devices: the devices that may return for a round.
        stopped: the devices that disconnected on purpose. Operators see them, but no round waits for them.
    """

    devices: _Entries
    stopped: _Entries = field(default_factory=dict, metadata=codec.SPARSE)

    def membership(self) -> tuple[dict[str, object], dict[str, object]]:
        """Return the entries without their times."""
        return _without_times(self.devices), _without_times(self.stopped)


class RosterFile:
    """Adds the stored devices to ``members`` as lost or disconnected ones, and stores later changes."""

    def __init__(self, path: Path, members: Members, *, now: Milliseconds) -> None:
        self._path, self._members, self._stored = path, members, SiteRoster(devices={})
        self._written_at = now
        try:
            if path.exists():
                self._stored = codec.decode(SiteRoster, path.read_bytes(), limit=1 << 28)
        except (OSError, RemoteProtocolError) as error:
            _log.warning("cannot read %s (%s). Devices are added again when they connect", path, error)
        self._restore(self._stored.devices, MemberState.LOST, now)
        self._restore(self._stored.stopped, MemberState.DISCONNECTED, now)

    def _restore(self, entries: _Entries, state: MemberState, now: Milliseconds) -> None:
        for name, entry in entries.items():
            seen = max(1, now - entry.away)
            presence = Presence(
                state=state,
                session=0,
                since=seen,
                serial=entry.serial,
                labels=entry.labels,
                software=entry.software,
                release=entry.release,
            )
            self._members.restore_device(name, Member(presence=presence, seen=seen, absence=entry.absence))

    def save(self, now: Milliseconds, *, is_last: bool = False) -> None:
        """Write the file if the membership has changed.

        Times are written every `MIN_TIMESTAMP_WRITE_INTERVAL_MS`, and when ``is_last`` is set.
        """
        roster = SiteRoster(devices={})
        for name, device in self._members.devices():
            if device.state not in PRESENT_STATES and now - device.seen >= MAX_AWAY_MS:
                continue
            entries = roster.stopped if device.state is MemberState.DISCONNECTED else roster.devices
            entries[name] = RosterEntry(
                serial=device.presence.serial,
                labels=device.presence.labels,
                away=0 if device.state is MemberState.READY else max(0, now - device.seen),
                absence=device.absence,
                software=device.presence.software,
                release=device.presence.release,
            )
        is_due = is_last or abs(now - self._written_at) >= MIN_TIMESTAMP_WRITE_INTERVAL_MS
        if roster != self._stored and (is_due or roster.membership() != self._stored.membership()):
            try:
                write_atomic(self._path, codec.encode(roster))
                self._stored = roster
                self._written_at = now
            except (OSError, StorageError) as error:
                _log.warning("cannot write %s (%s). Check the disk", self._path, error)
