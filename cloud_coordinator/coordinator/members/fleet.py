"""Track the fleet's members from the presence, device counts and device lists of the direct gateways."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.coordinator.machine.events import FleetChanged
from fleetfed.cloud_coordinator.coordinator.members.list_index import ListIndex
from fleetfed.cloud_coordinator.coordinator.members.sorted_lists import SortedLists
from fleetfed.shared.clock import Milliseconds, format_time
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.node.absence import may_return, missing_below
from fleetfed.shared.node.identity_conflict import IdentityConflict
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import DeviceCount, MemberState, MissingAnswer, Plan, Presence
from fleetfed.shared.wire.selection import is_selected, site_fraction
from fleetfed.shared.wire.sites import SitePlace
from fleetfed.shared.wire.topics import CLOUD_SITE

_MAX_REPORTED_PROBLEMS: Final = 5
_MAX_GATEWAY_TIERS: Final = 8
_PRESENT_STATES: Final = frozenset({MemberState.READY, MemberState.SLEEPING})

MAX_TRACKED_GATEWAYS: Final = 10_000
"""This bounds memory use: presence is unsigned, so anybody with broker access could invent gateways."""
MAX_TRACKED_DEVICES: Final = 200_000
"""Each device that is tracked by name takes about 700 bytes."""

_MIN_MEMBERS_TO_OUTVOTE_OWN_CLOCK: Final = 3
"""With fewer members, there is no warning that the coordinator's clock is wrong."""
_CLOCK_TOLERANCE_MS: Final = 60_000
"""Clocks that differ by at most this much are considered to agree."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """How many devices have answered a round, and how many are expected to answer."""

    round: int = 0
    accepted: int = 0
    expected: int = 0


class KnownFleet:
    """The last presence, device count and device list of each direct gateway.

    Attributes:
        indexes: The index of each device list. Status reports use the indexes, because scanning `lists` is slow.
        progress: The highest progress that gateways reported for the last round. The maximum is kept, because gateways
            reset their counts when the round ends.
        owners: The owner of each device that has sent an update since the coordinator started. It is filled only if
            rounds need several owners.
        owner_changes: How often each gateway's updates have changed `owners`.
        report_changes: Grows whenever a presence or a device count may have changed.
    """

    def __init__(self) -> None:
        self.presences: dict[str, Presence] = {}
        self.device_counts: dict[str, DeviceCount] = {}
        self.lists: dict[str, DeviceList] = {}
        self.indexes: dict[str, ListIndex] = {}
        self.progress = Progress()
        self.owners: dict[str, str] = {}
        self.owner_changes = Counter[str]()
        self.report_changes = 0
        self._identity_conflicts: dict[str, IdentityConflict] = {}
        self._serials: dict[str, int] = {}
        self._list_serials: dict[str, int] = {}
        self._expelled: set[str] = set()
        self._heard: set[str] = set()
        self._awaits_presences = False

    def update_presence(
        self, gateway: str, presence: Presence | None, *, now: Milliseconds = 0, live: bool = True
    ) -> bool:
        """Record a gateway's presence, None for a cleared one; return whether anything changed.

        Only a ``live`` presence shows that the gateway runs. The broker's retained copy may be from an old save.
        """
        self.report_changes += 1
        previous = self.presences.get(gateway)
        if presence is None:
            self._identity_conflicts.pop(gateway, None)
            self._heard.discard(gateway)
            return self.presences.pop(gateway, None) is not None
        if previous is None and len(self.presences) >= MAX_TRACKED_GATEWAYS:
            return False
        if presence.is_stale_will(previous):
            return False
        is_first_sign = live and self._is_silent(gateway)
        if live:
            self._heard.add(gateway)
        if presence == previous:
            return is_first_sign
        self.presences[gateway] = presence
        self._identity_conflicts[gateway] = self._identity_conflicts.get(gateway, IdentityConflict()).record(
            presence.session, now
        )
        return True

    def await_presences(self) -> None:
        """Expect each ready gateway to repeat its presence. The broker may have restarted, and then sent no wills."""
        self._heard.clear()
        self._awaits_presences = True
        self.report_changes += 1

    def confirmed_presence(self, gateway: str) -> Presence | None:
        """Return a gateway's presence; None if it has none, is revoked, or has yet to repeat that it is ready."""
        presence = self.presences.get(gateway)
        is_unconfirmed = presence is not None and presence.state is MemberState.READY and self._is_silent(gateway)
        return None if is_unconfirmed or gateway in self._expelled else presence

    def _is_silent(self, gateway: str) -> bool:
        return self._awaits_presences and gateway not in self._heard

    def direct_places(self) -> list[SitePlace]:
        """Return the site that each direct gateway has proved with its certificate."""
        return [
            SitePlace(site=count.site, parent=CLOUD_SITE, gateway=name, serial=self._serials[name])
            for name, count in self.device_counts.items()
        ]

    def contested_at(self, gateway: str) -> Milliseconds:
        """Return when two processes last used a gateway's identity at once, in unix milliseconds; 0 for never."""
        return self._identity_conflicts.get(gateway, IdentityConflict()).at

    def update_device_count(self, gateway: str, device_count: DeviceCount, serial: int = 0) -> bool:
        """Record a gateway's verified device count and its certificate's serial; return whether anything changed."""
        self.report_changes += 1
        self._expelled.discard(gateway)
        if self.device_counts.get(gateway) == device_count and self._serials[gateway] == serial:
            return False
        if gateway not in self.device_counts and len(self.device_counts) >= MAX_TRACKED_GATEWAYS:
            return False
        self.device_counts[gateway] = device_count
        self._serials[gateway] = serial
        return True

    def update_devices(self, gateway: str, devices: DeviceList, *, serial: int = 0) -> None:
        """Record a gateway's verified device list and its certificate's serial.

        Raises:
            RemoteProtocolError: `OVERLOADED`: the fleet would have more than `MAX_TRACKED_DEVICES` devices.
        """
        others = sum(len(device_list.devices) for name, device_list in self.lists.items() if name != gateway)
        if others + len(devices.devices) > MAX_TRACKED_DEVICES:
            detail = f"the fleet would exceed {MAX_TRACKED_DEVICES} devices ({others} are already listed)"
            raise RemoteProtocolError(RejectReason.OVERLOADED, detail)
        self.lists[gateway] = devices
        self.indexes[gateway] = ListIndex(devices)
        self._list_serials[gateway] = serial

    def update_owners(self, gateway: str, owners: dict[str, str]) -> None:
        """Record the owner of each device in a gateway's proposal."""
        if not owners.items() <= self.owners.items():
            self.owners |= owners
            self.owner_changes[gateway] += 1

    def revoke(self, serials: Container[int]) -> bool:
        """Remove the gateways whose certificates are revoked; return whether anything changed."""
        revoked = [gateway for gateway, serial in self._serials.items() if serial in serials]
        expelled = [self.expel(gateway) for gateway in revoked]
        # A gateway may have sent a list without a device count, or its successor only a count.
        revoked_lists = [gateway for gateway, serial in self._list_serials.items() if serial in serials]
        for gateway in revoked_lists:
            self._drop_list(gateway)
        return any(expelled) or bool(revoked_lists)

    def _drop_list(self, gateway: str) -> None:
        self.lists.pop(gateway, None)
        self.indexes.pop(gateway, None)
        self._list_serials.pop(gateway, None)

    def expel(self, gateway: str) -> bool:
        """Remove a gateway whose certificate was revoked; return whether anything changed.

        The broker no longer accepts its messages, so the presence that it retained would stay "ready" forever.
        """
        self.report_changes += 1
        self._serials.pop(gateway, None)
        self._drop_list(gateway)
        was_known = self.device_counts.pop(gateway, None) is not None or gateway in self.presences
        if gateway in self._expelled:
            return False
        # A gateway that is not known yet is recorded as well: brokers deliver retained messages in any order.
        if was_known or len(self._expelled) < MAX_TRACKED_GATEWAYS:
            self._expelled.add(gateway)
        return was_known

    def state(self, gateway: str) -> MemberState:
        """Return a gateway's presence state: lost if it never sent any, disconnected if it was revoked."""
        if gateway in self._expelled:
            return MemberState.DISCONNECTED
        presence = self.presences.get(gateway)
        return MemberState.LOST if presence is None else presence.state

    def summary(self) -> FleetChanged:
        """Return the gateways and the counts that the state machine uses."""
        gateways: defaultdict[MemberState, set[str]] = defaultdict(set)
        for name in self.presences:
            gateways[self.state(name)].add(name)
        revoked = gateways[MemberState.DISCONNECTED] & self._expelled

        devices = resting = lost = known_devices = highest_level = 0
        for name, count in self.device_counts.items():
            known_devices += count.devices
            highest_level = max(highest_level, count.level)
            if self.state(name) in _PRESENT_STATES:
                devices += count.ready + count.sleeping
                resting += count.resting
                lost += count.lost

        # Clamp the totals, because gateways can claim counts that overflow the wire format's fields.
        return FleetChanged(
            gateways=frozenset(gateways[MemberState.READY]),
            sleeping=frozenset(gateways[MemberState.SLEEPING]),
            stopped=frozenset(gateways[MemberState.NOT_READY] | revoked),
            shut_down=frozenset(gateways[MemberState.DISCONNECTED] - revoked),
            devices=min(devices, limits.MAX_REPORTED_COUNT),
            resting=min(resting, limits.MAX_REPORTED_COUNT),
            lost=min(lost, limits.MAX_REPORTED_COUNT),
            known=min(known_devices, limits.MAX_REPORTED_COUNT),
            tiers=min(1 + highest_level, _MAX_GATEWAY_TIERS),
        )

    def oldest_version(self) -> tuple[int, ...]:
        """Return the lowest `DeviceCount.oldest_version` of the fleet; empty if it is unknown."""
        return min((count.oldest_version for count in self.device_counts.values()), default=())

    def clock_warning(self, now: Milliseconds) -> str:
        """Return a warning if most members' clocks agree with each other but not with the coordinator's."""
        offsets = SortedLists()
        for name, presence in self.presences.items():
            if self.state(name) is MemberState.READY:
                offsets.add([presence.clock_offset])
        for index in self.indexes.values():
            offsets.add(index.clock_offsets)
        if len(offsets) < _MIN_MEMBERS_TO_OUTVOTE_OWN_CLOCK:
            return ""
        # Check the usual case first, because one extreme offset slows the search for the median.
        if 2 * _count_near(offsets, 0) > len(offsets):
            return ""
        median = offsets.at(len(offsets) // 2)
        agreeing = _count_near(offsets, median)
        if abs(median) <= _CLOCK_TOLERANCE_MS or 2 * agreeing <= len(offsets):
            return ""
        return (
            f"this coordinator's clock reads {format_time(now)}, "
            f"but the clocks of {agreeing} of {len(offsets)} members "
            f"read {format_time(now + median)}: correct this clock, for example with NTP (timedatectl set-ntp true)"
        )

    def newer_database(self, version: int) -> str:
        """Return a warning if most gateways serve a later version than this database has.

        Args:
            version: The latest model version in the database.
        """
        served = sorted(
            device_count.model_version
            for name, device_count in self.device_counts.items()
            if self.state(name) is MemberState.READY
        )
        median = served[len(served) // 2] if served else 0
        if median <= version:
            return ""
        return (
            f"the fleet's newer model: gateways have version {median} of the model, but the coordinator's latest is "
            f"{version}. If this persists, stop the coordinator and see `fleetfed coordinator catch-up --help`"
        )

    def update_progress(self, round: int) -> None:
        """Update the last round's progress from the device counts."""
        previous = self.progress if self.progress.round == round else Progress()
        current = [device_count for device_count in self.device_counts.values() if device_count.round == round]
        self.progress = Progress(
            round=round,
            accepted=max(previous.accepted, _total(device_count.answered for device_count in current)),
            expected=max(previous.expected, _total(device_count.expected for device_count in current)),
        )

    def missing(self, round: int, gateways: Mapping[str, int]) -> tuple[MissingAnswer, ...]:
        """Return some of the members that have not answered the round.

        Args:
            round: The round number, or 0 if no round is open. With 0, only absent members are returned.
            gateways: Maps each direct gateway that has not answered to the time until which the round waits for it, or
                to 0 if it is not awaited.
        """
        direct = [MissingAnswer(member=name, site=CLOUD_SITE, until=until) for name, until in gateways.items()]
        below = {
            name: device_count
            for name, device_count in self.device_counts.items()
            if self.state(name) is MemberState.READY
        }
        return missing_below(direct, below, round=round)

    def reachable(self) -> list[DeviceSummary]:
        """Return the listed devices of the gateways that are ready or asleep."""
        return [
            device
            for name, device_list in self.lists.items()
            if self.state(name) in _PRESENT_STATES
            for device in device_list.devices
        ]

    def reachable_indexes(self) -> list[ListIndex]:
        """Return the indexes of the gateways that are ready or asleep."""
        return [index for name, index in self.indexes.items() if self.state(name) in _PRESENT_STATES]

    def available(self, deadline_ms: float, now: Milliseconds) -> tuple[list[DeviceSummary], int]:
        """Return the listed devices that can answer within ``deadline_ms``, and the number of unlisted ones.

        Devices are unlisted if there are too many, or if their list has not arrived.
        """
        listed = self.reachable()
        unlisted = max(0, self.summary().devices - sum(device.state in _PRESENT_STATES for device in listed))
        return [device for device in listed if is_available(device, deadline_ms, now)], unlisted

    def expected_responses(self, plan: Plan, plan_hash: Digest, quarantined: Container[str] = ()) -> float:
        """Return how many of the devices that the gateways will invite to a round are likely to answer.

        These are the ready devices that did not miss the last rounds. If they are too few for a quorum, or a site needs
        a cohort, all available devices count. The number of unlisted devices that answer is estimated.
        """
        candidates, unlisted = self.available(plan.deadline - plan.opened, plan.opened)
        absent = frozenset[str]().union(*map(self.absent, self.device_counts))
        # Only secure rounds select by label. In plain rounds, devices with other labels answer by declining.
        labels = plan.eligibility.labels.items() if plan.fewest_per_site > 1 else frozenset[tuple[str, str]]()
        candidates = [
            device for device in candidates if device.id not in quarantined and labels <= device.labels.items()
        ]
        likely = [device for device in candidates if device.state is MemberState.READY and device.id not in absent]
        sites: defaultdict[str, tuple[dict[str, str], dict[str, str]]] = defaultdict(lambda: ({}, {}))
        for device in (
            candidates if plan.fewest_per_site > 1 or len(likely) + unlisted < plan.quorum.minimum else likely
        ):
            # Treat each device as its own owner. Only gateways check owners, as they notice replaced certificates.
            sites[device.site][device.state is not MemberState.READY][device.id] = device.id
        count = unlisted * plan.eligibility.fraction
        for site, (ready, others) in sites.items():
            fraction = site_fraction(plan, plan_hash, site, ready=ready, others=others)
            count += sum(fraction >= 1 or is_selected(plan_hash, name, fraction) for name in (*ready, *others))
        return count

    def absent(self, gateway: str) -> frozenset[str]:
        """Return some of the absent members below a gateway: they missed the last rounds and are not awaited."""
        device_count = self.device_counts.get(gateway)
        return frozenset(
            () if device_count is None else (missing.member for missing in device_count.missing if not missing.until)
        )

    def problems(self) -> dict[str, int]:
        """Return the most frequent reasons why connected devices are not ready, with their counts."""
        counts = Counter[str]()
        for index in self.indexes.values():
            counts.update(index.problems)
        return dict(counts.most_common(_MAX_REPORTED_PROBLEMS))

    def device(self, name: str) -> tuple[str, DeviceSummary] | None:
        """Return a device and the direct gateway that lists it; None if no gateway does."""
        listed = ((gateway, device) for gateway, device_list in self.lists.items() for device in device_list.devices)
        return next(((gateway, device) for gateway, device in listed if device.id == name), None)

    def sites_of_others(self, gateway: str) -> frozenset[str]:
        """Return the sites that the other connected direct gateways serve, according to their certificates."""
        served = {count.site for name, count in self.device_counts.items() if self.state(name) is MemberState.READY}
        if (own_count := self.device_counts.get(gateway)) is not None:
            served.discard(own_count.site)
        return frozenset(served)

    def present_elsewhere(self, gateway: str, devices: Collection[str]) -> set[str]:
        """Return the subset of ``devices`` that are ready or asleep below another connected direct gateway."""
        device_ids = set(devices)
        present = set[str]()
        for name, listed in self.lists.items():
            if device_ids and name != gateway and self.state(name) is MemberState.READY:
                present.update(
                    device.id
                    for device in listed.devices
                    if device.id in device_ids and device.state in _PRESENT_STATES
                )
        return present

    def site_of(self, name: str) -> str | None:
        """Return a device's site, as its gateway reports it; None if no gateway lists the device."""
        return listed[1].site if (listed := self.device(name)) else None


def is_available(device: DeviceSummary, deadline_ms: float, now: Milliseconds) -> bool:
    """Return whether a device is ready or asleep, or may return within ``deadline_ms`` milliseconds."""
    return device.state in _PRESENT_STATES or (device.takes_part and may_return(now - device.since, deadline_ms))


def _total(counts: Iterable[int]) -> int:
    """Return the sum of counts that gateways claim, clamped to the range of the wire format's field."""
    return min(sum(counts), limits.MAX_REPORTED_COUNT)


def _count_near(offsets: SortedLists, offset: Milliseconds) -> int:
    return offsets.count_up_to(offset + _CLOCK_TOLERANCE_MS) - offsets.count_up_to(offset - _CLOCK_TOLERANCE_MS - 1)
