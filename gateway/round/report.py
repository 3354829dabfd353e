"""Derive what a round reports about its devices, to operators and to later rounds. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from fleetfed.gateway.round.participant import ParticipantState
from fleetfed.gateway.round.participants import Participants
from fleetfed.gateway.round.saved_round import AcceptedUpdate, SavedRound
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.devices import DeviceOutcome

_MIN_REPORTED_START_DELAY_MS: Final = 5_000
"""A proposal reports a device that became ready at least this long after the round opened."""


def outcomes(
    record: SavedRound, devices: Participants, disclosed: Callable[[str], str]
) -> dict[str, tuple[DeviceOutcome, str]]:
    """Return how the round ended for each expected or rejected device, and why.

    ``disclosed`` filters the reason of a decline. A DP round hides reasons that reveal something about a device's data.
    """
    by_device = {}
    for name, device in devices.items():
        if name in record.accepted:
            by_device[name] = _outcome_of_update(record, record.accepted[name])
        elif name in record.declined:
            by_device[name] = DeviceOutcome.DECLINED, disclosed(record.declined[name])
        elif device.rejection:
            by_device[name] = DeviceOutcome.REJECTED, device.rejection
        elif device.is_expected:
            by_device[name] = DeviceOutcome.SILENT, ""
    return by_device


def _outcome_of_update(record: SavedRound, update: AcceptedUpdate) -> tuple[DeviceOutcome, str]:
    commit = record.commit
    if commit is None or update.message_id in commit.members:
        return DeviceOutcome.ACCEPTED, ""
    return DeviceOutcome.LEFT_OUT, commit.excluded.get(update.header.hex(), str(RejectReason.NOT_PROPOSED))


def rejections(record: SavedRound, devices: Participants) -> Counter[str]:
    """Count the devices whose outcome is a rejection, by reason. A device counts once for all its messages."""
    counts: Counter[str] = Counter()
    for name, device in devices.items():
        if device.rejection and name not in record.accepted and name not in record.declined:
            counts[device.rejection] += 1
    return counts


def late_starts(record: SavedRound, devices: Participants, *, opened: Milliseconds) -> dict[str, int]:
    """Return the seconds from the plan's opening until each late contributor could start to train.

    ``opened`` is when the round opened at this site, in unix milliseconds.
    """
    seconds = {}
    for name in record.accepted:
        ready_at = devices.get(name).ready_at
        if ready_at is None:
            ready_at = opened
        wait_ms = ready_at - record.plan.opened
        if wait_ms >= _MIN_REPORTED_START_DELAY_MS:
            seconds[name] = wait_ms // 1000
    return seconds


def without_update(record: SavedRound, devices: Participants) -> set[str]:
    """Return the devices that were present but contributed no update. Declines are excused if no device trained."""
    excused = record.accepted if record.accepted else record.declined
    names = set()
    for name, device in devices.items():
        if device.state not in (ParticipantState.MAY_RETURN, ParticipantState.DROPPED_OUT) and name not in excused:
            names.add(name)
    return names
