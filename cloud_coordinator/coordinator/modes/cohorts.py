"""Find sites with too few devices for secure aggregation, and explain why. Pure.

No sum of fewer than ``minimum_cohort`` devices, or of fewer than ``minimum_owners`` owners, is revealed. A site with
too few available devices therefore invites nobody. This module finds such sites for the operator.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet, is_available
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import DATA_MISTAKES
from fleetfed.shared.node.absence import max_absence_ms, may_return
from fleetfed.shared.wire.devices import DeviceList
from fleetfed.shared.wire.messages import MemberState, Mode, ShortSite

_AVAILABLE_STATE: Final = "here"
_QUARANTINED_STATE: Final = "quarantined"
_MAX_QUARANTINED_NAMES_PER_SITE: Final = 5
"""A warning names at most this many quarantined devices per site, and only counts the rest."""
_AVAILABILITY_CHECK_INTERVAL_MS: Final = 10_000
"""The interval between checks for devices that have stayed away too long to be available."""


def find_short_sites(
    fleet: KnownFleet, config: RoundConfig, *, quarantined: frozenset[str], now: Milliseconds
) -> tuple[ShortSite, ...]:
    """Return the sites whose updates will probably not count. Those with quarantined devices come first.

    A gateway's sites are not checked if its device list is truncated.

    Args:
        fleet: The known fleet, with the gateways' device lists.
        config: The configuration of the rounds.
        quarantined: Ids of the quarantined devices.
        now: The current time, in unix milliseconds.
    """
    if config.aggregation.mode is not Mode.SECURE:
        return ()
    now -= now % _AVAILABILITY_CHECK_INTERVAL_MS
    short_sites: list[ShortSite] = []
    for gateway, index in fleet.indexes.items():
        inputs = _Inputs(
            is_away=fleet.state(gateway) is not MemberState.READY,
            absent=fleet.absent(gateway),
            quarantined=quarantined,
            config=config,
            owner_changes=fleet.owner_changes[gateway],
            gone=index.away_since(now - max_absence_ms(1000 * config.deadline)),
        )
        check = partial(_check_list, inputs=inputs, owner_of=fleet.owners, now=now)
        short_sites += index.cached("short sites", check, depends_on=inputs)
    return tuple(sorted(short_sites, key=lambda site: (not site.quarantined, -site.devices, site.site)))


@dataclass(frozen=True, slots=True, kw_only=True)
class _Inputs:
    """Everything, except its device list, that determines whether a gateway's sites have enough devices.

    Attributes:
        is_away: Whether the gateway is not connected.
        absent: The gateway's devices that missed the last rounds.
        quarantined: Ids of the quarantined devices of the whole fleet.
        config: The configuration of the rounds.
        owner_changes: How often the known owners of the gateway's devices have changed.
        gone: Number of the gateway's devices that are not expected back. This is the only input that depends on time.
    """

    is_away: bool
    absent: frozenset[str]
    quarantined: frozenset[str]
    config: RoundConfig
    owner_changes: int
    gone: int


def _check_list(
    device_list: DeviceList, inputs: _Inputs, owner_of: Mapping[str, str], now: Milliseconds
) -> list[ShortSite]:
    """Return a gateway's sites that are too small; ``owner_of`` has the owner of each device, where it is known."""
    if device_list.truncated:
        return []
    sites: defaultdict[str, defaultdict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for device in device_list.devices:
        if device.id in inputs.quarantined:
            state = _QUARANTINED_STATE
        elif inputs.is_away:
            state = MemberState.LOST.value
        elif not is_available(device, 1000 * inputs.config.deadline, now):
            state = device.problem if device.problem in DATA_MISTAKES else device.state.value
        elif device.id in inputs.absent and (
            device.state is MemberState.READY or not may_return(now - device.since, 1000 * inputs.config.deadline)
        ):
            state = "absent"
        elif not inputs.config.selection.labels.items() <= device.labels.items():
            state = "labels"
        else:
            state = _AVAILABLE_STATE
        sites[device.site][state].append(device.id)
    judged = (_check_site(site, devices, inputs.config, owner_of) for site, devices in sites.items())
    return [site for site in judged if site is not None]


def _check_site(
    site: str, devices: Mapping[str, Sequence[str]], config: RoundConfig, owner_of: Mapping[str, str]
) -> ShortSite | None:
    """Return what a site lacks; None if it has enough devices and owners.

    Args:
        site: The site's id.
        devices: The devices, by state.
        config: The configuration of the rounds.
        owner_of: The owner of each device, where it is known.
    """
    available = devices.get(_AVAILABLE_STATE, ())
    # A device whose owner is not known yet may have a distinct owner, so it counts as a separate owner.
    owners = len({owner_of.get(device, device) for device in available})
    if len(available) >= config.aggregation.minimum_cohort and owners >= config.aggregation.minimum_owners:
        return None
    reasons = {state: len(device_ids) for state, device_ids in devices.items() if state != _AVAILABLE_STATE}
    return ShortSite(
        site=site,
        devices=len(available),
        needed=config.aggregation.minimum_cohort,
        owners=owners,
        owners_needed=config.aggregation.minimum_owners,
        reasons=dict(sorted(reasons.items())),
        quarantined=tuple(sorted(devices.get(_QUARANTINED_STATE, ()))[:_MAX_QUARANTINED_NAMES_PER_SITE]),
    )
