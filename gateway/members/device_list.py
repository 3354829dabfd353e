"""Build the device list that a gateway reports for operators, and limit how often it is sent. No I/O.

The list takes about 20 bytes per device, and every round changes all of it. It therefore has a budget of `RATE` bytes
per second, of which up to `SAVED` accumulate. Small sites report changes within a second, and large sites within
minutes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from fleetfed.gateway.members.site import PRESENT, Members
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.devices import DeviceList, DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.messages import MemberState, Plan
from fleetfed.shared.wire.topics import MemberKind

RATE: Final = 100
SAVED: Final = 16_000
_SOON: Final = 1_000
"""Milliseconds after a change until the list is sent, so that many changes share one."""
_PER_LIST: Final = 400
_PER_DEVICE: Final = 20
"""Bytes of a list, and of each device in it, as sent; `bench/traffic/device_list.py` measures them."""
Outcomes = Mapping[str, tuple[DeviceOutcome, str]]
"""Outcome of a round, and its reason, by device."""


@dataclass(frozen=True, slots=True)
class LastRound:
    """The last round that invited a device: its number, its model's version, and how it ended."""

    round: int = 0
    version: int = 0
    outcome: DeviceOutcome = DeviceOutcome.NONE
    reason: str = ""


_NEVER: Final = LastRound()


class DeviceListing:
    """Collects the rows of the device list, and decides when to send it.

    Args:
        site: the site that the gateway serves.
        members: the site's members.
    """

    def __init__(self, site: str, members: Members) -> None:
        self._site = site
        self._members = members
        self._last: dict[str, LastRound] = {}
        self._heard: dict[str, int] = {}
        self._below: dict[str, DeviceList] = {}
        self._due: int | None = None
        self._paid = 0
        self._seen = 0

    def schedule(self, now: int) -> None:
        """Schedule the list after a change, as early as the budget permits."""
        self._adjust_for_clock_change(now)
        if self._due is None:
            self._due = max(now + _SOON, self._paid - 1000 * SAVED // RATE)

    def _adjust_for_clock_change(self, now: int) -> None:
        """If the clock was set back, keep the remaining wait instead of the absolute time."""
        if (back := self._seen - now) > 0:
            self._paid -= back
            self._due = None if self._due is None else self._due - back
        self._seen = now

    def record_answer(self, device: str, now: int) -> None:
        """Record that a device has answered."""
        # Integer seconds are precise enough, and take a third of the bytes.
        self._heard[device] = now // 1000 * 1000
        self.schedule(now)

    def take_outcomes(self, plan: Plan, outcomes: Outcomes, now: int) -> None:
        """Record each device's outcome of a round, or the progress of those that have answered."""
        for device, (outcome, reason) in outcomes.items():
            self._last[device] = LastRound(plan.round, plan.model_version, outcome, reason[:64])
        self.schedule(now)

    def take(self, gateway: str, devices: DeviceList, now: int) -> None:
        """Record the verified device list of a downstream gateway.

        Raises:
            RemoteProtocolError: `OVERLOADED` if the total exceeds a site's device limit.
        """
        others = sum(len(each.devices) for name, each in self._below.items() if name != gateway)
        if others + len(devices.devices) > limits.MAX_COHORT:
            raise RemoteProtocolError(RejectReason.OVERLOADED, f"the device list is full ({others} devices)")
        self._below[gateway] = devices
        self.schedule(now)

    def next_deadline(self) -> int | None:
        """Return when to call `make`, in unix milliseconds; None while nothing has changed."""
        return self._due

    def make(self, now: int) -> DeviceList:
        """Return the list as it is now, and wait for the next change."""
        self._due = None
        devices = self._own()
        # Devices of gateways that left the site, or were revoked, are left out.
        below = {
            name: each
            for name, each in self._below.items()
            if self._members.state(MemberKind.GATEWAY, name) is not None
        }
        for name, each in below.items():
            if self._members.is_too_old(name):
                # Operators see only the direct gateways, so this one's devices report it.
                each = replace(each, devices=tuple(replace(row, problem="gateway_too_old") for row in each.devices))
            away = self._members.state(MemberKind.GATEWAY, name) not in PRESENT
            devices += (replace(device, state=MemberState.LOST) for device in each.devices) if away else each.devices
        many = len(devices) > limits.MAX_LISTED
        if many:
            # Devices with a problem come first, since operators look for those.
            devices.sort(key=lambda each: each.state is MemberState.READY and each.outcome is DeviceOutcome.ACCEPTED)
            del devices[limits.MAX_LISTED :]
        self._paid = max(now, self._paid) + 1000 * (_PER_LIST + _PER_DEVICE * len(devices)) // RATE
        truncated = many or any(each.truncated for each in below.values())
        return DeviceList(at=now, devices=tuple(devices), truncated=truncated)

    def _own(self) -> list[DeviceSummary]:
        known = dict(self._members.devices())
        # Forget devices that left the site here as well.
        self._last = {device: last for device, last in self._last.items() if device in known}
        self._heard = {device: at for device, at in self._heard.items() if device in known}
        found = []
        for device, member in known.items():
            last = self._last.get(device, _NEVER)
            found.append(
                DeviceSummary(
                    id=device,
                    site=self._site,
                    **member.presence.status_fields(),
                    heard=self._heard.get(device, 0),
                    contested=member.contest.at,
                    absence=member.absence,
                    round=last.round,
                    version=last.version,
                    outcome=last.outcome,
                    reason=last.reason,
                )
            )
        return found
