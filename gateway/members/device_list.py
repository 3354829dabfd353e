"""Build the device list that a gateway reports for operators, and limit how often it is sent. No I/O.

The list takes about 20 bytes per device, and every round changes all of it. A token bucket therefore limits it to
`BUDGET_BYTES_PER_SECOND`, with bursts of up to `MAX_BURST_BYTES`. Small sites report changes within a second, and large
sites within minutes.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, replace
from itertools import accumulate, chain
from typing import Final

from fleetfed.gateway.members.list_shares import limit_rows
from fleetfed.gateway.members.site import PRESENT_STATES, Members
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.devices import DeviceList, DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.messages import MemberState, Plan
from fleetfed.shared.wire.topics import MemberKind

BUDGET_BYTES_PER_SECOND: Final = 100
MAX_BURST_BYTES: Final = 16_000
_SEND_DELAY_MS: Final = 1_000
"""The list is sent this long after a change, so that many changes share one message."""
_LIST_OVERHEAD_BYTES: Final = 400
_BYTES_PER_DEVICE: Final = 20
"""Both are sizes on the wire. `bench/traffic/device_list.py` measures them."""
Outcomes = Mapping[str, tuple[DeviceOutcome, str]]
"""Outcome of a round, and its reason, by device."""


@dataclass(frozen=True, slots=True)
class LastRound:
    """The last round that invited a device: its number, its model's version, and how it ended."""

    round: int = 0
    version: int = 0
    outcome: DeviceOutcome = DeviceOutcome.NONE
    reason: str = ""


_NO_LAST_ROUND: Final = LastRound()


class DeviceListing:
    """Collects the rows of the device list, and decides when to send it.

    Args:
        site: the site that the gateway serves.
        members: the site's members.

    Attributes:
        child_starts: the index at which each child's rows begin in the list that was built last.
    """

    def __init__(self, site: str, members: Members) -> None:
        self.child_starts: tuple[int, ...] = ()
        self._site = site
        self._members = members
        self._last_rounds: dict[str, LastRound] = {}
        self._answered_at: dict[str, Milliseconds] = {}
        self._below: dict[str, DeviceList] = {}
        self._serials: dict[str, int] = {}
        self._due: Milliseconds | None = None
        self._budget_used_until = 0
        self._last_clock_ms = 0

    def schedule(self, now: Milliseconds) -> None:
        """Schedule the list after a change, as early as the budget permits."""
        self._adjust_for_clock_change(now)
        if self._due is None:
            self._due = max(
                now + _SEND_DELAY_MS, self._budget_used_until - 1000 * MAX_BURST_BYTES // BUDGET_BYTES_PER_SECOND
            )

    def _adjust_for_clock_change(self, now: Milliseconds) -> None:
        """If the clock was set back, keep the remaining wait instead of the absolute time."""
        if (set_back_ms := self._last_clock_ms - now) > 0:
            self._budget_used_until -= set_back_ms
            self._due = None if self._due is None else self._due - set_back_ms
        self._last_clock_ms = now

    def record_answer(self, device: str, now: Milliseconds) -> None:
        """Record that a device has answered."""
        # Integer seconds are precise enough, and take a third of the bytes.
        self._answered_at[device] = now // 1000 * 1000
        self.schedule(now)

    def take_outcomes(self, plan: Plan, outcomes: Outcomes, now: Milliseconds) -> None:
        """Record each device's outcome of a round, which may still be open."""
        for device, (outcome, reason) in outcomes.items():
            self._last_rounds[device] = LastRound(plan.round, plan.model_version, outcome, reason[:64])
        self.schedule(now)

    def take(self, gateway: str, devices: DeviceList, now: Milliseconds, *, serial: int = 0) -> None:
        """Record the verified device list of a downstream gateway, and its certificate's serial.

        Raises:
            RemoteProtocolError: `OVERLOADED` if the total exceeds a site's device limit.
        """
        other_count = sum(len(device_list.devices) for name, device_list in self._below.items() if name != gateway)
        if other_count + len(devices.devices) > limits.MAX_COHORT_DEVICES:
            raise RemoteProtocolError(RejectReason.OVERLOADED, f"the device list is full ({other_count} devices)")
        self._below[gateway] = devices
        self._serials[gateway] = serial
        self.schedule(now)

    def revoke(self, serials: Container[int], now: Milliseconds) -> None:
        """Drop the lists whose certificates are on a new revocation list."""
        for gateway in [name for name, serial in self._serials.items() if serial in serials]:
            del self._below[gateway]
            del self._serials[gateway]
            self.schedule(now)

    def next_deadline(self) -> Milliseconds | None:
        """Return when to call `build`, in unix milliseconds; None while nothing has changed."""
        return self._due

    def build(self, now: Milliseconds) -> DeviceList:
        """Return the list as it is now, and wait for the next change."""
        self._due = None
        parts = [tuple(self._local_summaries())]
        # Devices of gateways that left the site, or were revoked, are left out.
        below = {
            name: device_list
            for name, device_list in self._below.items()
            if self._members.state(MemberKind.GATEWAY, name) is not None
        }
        for name, device_list in below.items():
            if self._members.state(MemberKind.GATEWAY, name) in PRESENT_STATES:
                parts.append(device_list.devices)
            else:
                parts.append(tuple(replace(device, state=MemberState.LOST) for device in device_list.devices))
        has_too_many = sum(map(len, parts)) > limits.MAX_DEVICES_LISTED_UPSTREAM
        parts = limit_rows(parts, limits.MAX_DEVICES_LISTED_UPSTREAM)
        self.child_starts = tuple(accumulate(map(len, parts[:-1])))
        devices = tuple(chain.from_iterable(parts))
        self._budget_used_until = (
            max(now, self._budget_used_until)
            + 1000 * (_LIST_OVERHEAD_BYTES + _BYTES_PER_DEVICE * len(devices)) // BUDGET_BYTES_PER_SECOND
        )
        truncated = has_too_many or any(device_list.truncated for device_list in below.values())
        return DeviceList(at=now, devices=devices, truncated=truncated)

    def _local_summaries(self) -> list[DeviceSummary]:
        members = dict(self._members.devices())
        # Forget devices that left the site here as well.
        self._last_rounds = {device: last for device, last in self._last_rounds.items() if device in members}
        self._answered_at = {device: at for device, at in self._answered_at.items() if device in members}
        summaries = []
        for device, member in members.items():
            last = self._last_rounds.get(device, _NO_LAST_ROUND)
            summaries.append(
                DeviceSummary(
                    id=device,
                    site=self._site,
                    **member.presence.status_fields(),
                    heard=self._answered_at.get(device, 0),
                    contested=member.contest.at,
                    absence=member.absence,
                    round=last.round,
                    version=last.version,
                    outcome=last.outcome,
                    reason=last.reason,
                )
            )
        return summaries
