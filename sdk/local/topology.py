"""The topology of a fleet: the coordinator's site at the root, gateways below it, and devices as leaves."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.authority.keys.keyring import IssuedIdentity
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.topics import CLOUD_SITE

_REGIONS: Final = ("north", "south", "east", "west")
_LEVELS: Final = ("", "area", "zone", "land", "part", "half", "rim", "core")
MAX_TIERS: Final = len(_LEVELS)


@dataclass(frozen=True, slots=True)
class GatewayPlace:
    """A gateway with the site that it serves and the site that it is a member of."""

    id: str
    site: str
    upstream: str
    level: int


@dataclass(frozen=True, slots=True)
class DevicePlace:
    """A device and its site."""

    id: str
    site: str


@dataclass(frozen=True, slots=True)
class Topology:
    """The tree of a fleet; gateways are listed from the leaves up."""

    gateways: tuple[GatewayPlace, ...]
    devices: tuple[DevicePlace, ...]

    @property
    def tiers(self) -> int:
        """Number of gateways between a device and the coordinator."""
        return 1 + max(gateway.level for gateway in self.gateways)


def plan(*, devices: int, gateways: int, tiers: int, names: Sequence[str] = ()) -> Topology:
    """Create a tree.

    Args:
        devices: number of devices, distributed evenly over the leaf gateways.
        names: names of the devices; numbers by default.
        gateways: number of leaf gateways.
        tiers: number of gateways between a device and the coordinator; each level above the leaves has half as many.

    Raises:
        ConfigError: fewer devices than gateways, or more tiers than a plan allows.
    """
    if not 1 <= tiers <= MAX_TIERS:
        raise ConfigError(f"a fleet can have 1 to {MAX_TIERS} tiers, not {tiers}")
    if gateways < 1 or devices < gateways:
        raise ConfigError(
            f"cannot put {devices} devices behind {gateways} gateways. Each gateway needs at least one device"
        )
    levels = [[_region(number) for number in range(gateways)]]
    for level in range(1, tiers):
        levels.append([f"{_LEVELS[level]}-{number + 1}" for number in range(-(-len(levels[-1]) // 2))])
    places = []
    for level, sites in enumerate(levels):
        for number, site in enumerate(sites):
            upstream = levels[level + 1][number // 2] if level + 1 < tiers else CLOUD_SITE
            places.append(GatewayPlace(f"g-{site}", site, upstream, level))
    width = max(2, len(str(devices)))
    leaves = levels[0]
    names = names or [f"d-{number + 1:0{width}d}" for number in range(devices)]
    return Topology(tuple(places), tuple(DevicePlace(name, leaves[n % len(leaves)]) for n, name in enumerate(names)))


def of_members(members: Sequence[IssuedIdentity]) -> Topology:
    """Return the tree that a fleet's members form."""
    gateways = [member for member in members if member.role is MemberRole.GATEWAY]

    def level(site: str) -> int:
        return max((1 + level(below.site) for below in gateways if below.upstream == site), default=0)

    places = [GatewayPlace(each.id, each.site, each.upstream, level(each.site)) for each in gateways]
    devices = [DevicePlace(member.id, member.site) for member in members if member.role is MemberRole.DEVICE]
    return Topology(tuple(sorted(places, key=lambda place: place.level)), tuple(devices))


def _region(number: int) -> str:
    return _REGIONS[number] if number < len(_REGIONS) else f"region-{number + 1}"
