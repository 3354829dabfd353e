"""Remember a site's devices across restarts, because a broker may forget those that are switched off."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

from fleetfed.gateway.members import INVITED, Members
from fleetfed.shared.errors import RemoteProtocolError, StorageError
from fleetfed.shared.schema import Length
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.devices import Labels
from fleetfed.shared.wire.fields import Count, Id
from fleetfed.shared.wire.messages import MemberState, Presence
from fleetfed.shared.wire.topics import MemberKind

_log = logging.getLogger(__name__)

KEPT: Final = 60 * 86_400_000
"""Milliseconds for which the file keeps a device that is away. No round waits longer for one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RosterEntry:
    """The serial number of a device's certificate, and its labels."""

    serial: Count
    labels: Labels


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteRoster:
    """The content of the file. It has no states or times, so it changes only with the membership."""

    devices: Annotated[dict[Id, RosterEntry], Length(0, limits.MAX_COHORT)]


class RosterFile:
    """Adds the stored devices to ``members`` as lost ones, and stores later changes."""

    def __init__(self, path: Path, members: Members, *, now: int) -> None:
        self._path, self._members, self._stored = path, members, SiteRoster(devices={})
        try:
            if path.exists():
                self._stored = codec.decode(SiteRoster, path.read_bytes(), limit=1 << 28)
        except (OSError, RemoteProtocolError) as error:
            _log.warning("cannot read %s (%s). Devices are added again when they connect", path, error)
        for name, each in self._stored.devices.items():
            lost = Presence(state=MemberState.LOST, session=0, serial=each.serial, labels=each.labels)
            members.take_presence(MemberKind.DEVICE, name, lost, now=now)

    def save(self, now: int) -> None:
        """Write the file if the membership has changed."""
        devices = {
            name: RosterEntry(serial=each.presence.serial, labels=each.presence.labels)
            for name, each in self._members.devices()
            if each.state in INVITED or (each.state is not MemberState.DISCONNECTED and now - each.seen < KEPT)
        }
        if (roster := SiteRoster(devices=devices)) != self._stored:
            try:
                write_atomic(self._path, codec.encode(roster))
                self._stored = roster
            except (OSError, StorageError) as error:
                _log.warning("cannot write %s (%s). Check the disk", self._path, error)
