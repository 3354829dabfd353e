"""Three tiers of gateways that report to a `World`. Each one counts its members with the gateway's own code."""

from __future__ import annotations

from typing import Any, Final

from fleetfed.gateway.members.site import Members
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import DeviceCount, MemberState, Presence
from fleetfed.shared.wire.sites import SiteList, SitePlace
from fleetfed.shared.wire.topics import CLOUD_SITE, MemberKind, Verb
from fleetfed_testing.coordinator_harness import World

PARENTS: Final = {"north": CLOUD_SITE, "east": "north", "south": "north", "ward": "south", "west": CLOUD_SITE}


class SiteTree:
    """The sites of `PARENTS`, with two devices each.

    Attributes:
        gateways: the id of each site's gateway, as the authority lists it.
        members: what each site's gateway knows.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.gateways = {site: f"g-{site}" for site in PARENTS}
        self.members = {site: Members() for site in PARENTS}
        self._version = 0

    def serial(self, site: str) -> int:
        """The serial number of a site's gateway."""
        return self.world.fleet.identity(self.gateways[site], Role.GATEWAY, site).certificate.serial

    def signed_list(self, signer: str = "authority", role: Role = Role.AUTHORITY) -> bytes:
        """A new version of the list of sites."""
        self._version += 1
        places = tuple(
            SitePlace(site=site, parent=PARENTS[site], gateway=gateway, serial=self.serial(site))
            for site, gateway in self.gateways.items()
        )
        body = SiteList(version=self._version, sites=places)
        signed = self.world.fleet.signer(signer, role, "_").sign(MessageKind.SITES, body, now=self.world.clock.now)
        return signed.encode()

    async def publish(self) -> None:
        """An operator delivers the list of sites."""
        assert not (await self.world.ask("keys.sites", sites=self.signed_list())).error

    async def start(self, *sites: str, devices: int = 2) -> None:
        """New gateway processes connect, with this many devices each."""
        for site in sites:
            self.members[site] = Members()
            for number in range(devices):
                presence = Presence(state=MemberState.READY, session=1)
                self.members[site].take_presence(MemberKind.DEVICE, f"{site}-{number}", presence, now=0)
            await self.announce(site, MemberState.READY)
            await self.report(site)

    async def announce(self, site: str, state: MemberState, **fields: Any) -> None:
        """A gateway's presence or will reaches its parent."""
        presence = Presence(state=state, session=1, **fields)
        parent = PARENTS[site]
        if parent == CLOUD_SITE:
            await self.world.hear(self.gateways[site], Verb.STATE, codec.encode(presence))
            await self.world.pass_time(1000)
        else:
            now = self.world.clock.now
            self.members[parent].take_presence(MemberKind.GATEWAY, self.gateways[site], presence, now=now)
            await self.report(parent)

    def count(self, site: str) -> DeviceCount:
        """The honest device count of a site's gateway."""
        return self.members[site].device_count(site, model_version=1, round=0, answered=0, expected=0)

    async def report(self, site: str, count: DeviceCount | None = None) -> None:
        """A gateway's device count travels up to the coordinator."""
        count = count or self.count(site)
        parent = PARENTS[site]
        if parent == CLOUD_SITE:
            await self._send(site, Verb.DEVICE_COUNT, MessageKind.DEVICE_COUNT, count)
        else:
            self.members[parent].take_device_count(self.gateways[site], count, now=self.world.clock.now)
            await self.report(parent)

    async def list_devices(self, site: str, *devices: DeviceSummary) -> None:
        """A top-tier gateway sends its device list."""
        await self._send(site, Verb.DEVICES, MessageKind.DEVICES, DeviceList(at=self.world.clock.now, devices=devices))

    async def rows(self) -> dict[str, dict[str, Any]]:
        """The rows of `fleetfed fleet list`, by site."""
        return {row["site"]: row for row in (await self.world.ask("fleet.list")).result["gateways"]}

    async def states(self) -> dict[str, str]:
        """The states of the sites that are not ready."""
        return {site: row["state"] for site, row in (await self.rows()).items() if row["state"] != "ready"}

    async def _send(self, site: str, verb: Verb, kind: MessageKind, body: Any) -> None:
        signer = self.world.fleet.signer(self.gateways[site], Role.GATEWAY, site)
        await self.world.hear(self.gateways[site], verb, signer.sign(kind, body, now=self.world.clock.now).encode())
        await self.world.pass_time(1000)


async def running_tree(world: World) -> SiteTree:
    """Return a tree whose sites are all listed and ready."""
    tree = SiteTree(world)
    await tree.publish()
    await tree.start(*PARENTS)
    return tree
