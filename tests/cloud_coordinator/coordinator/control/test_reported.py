"""The pages of the IDs that gateways report."""

from __future__ import annotations

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.site_tree import running_tree
from fleetfed_testing.world_client import WorldClient

from fleetfed.sdk.client.pages import ask_reported_ids
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.limits import MAX_ID_CHARACTERS
from fleetfed.shared.wire.messages import MemberState


@pytest.mark.long_cases
@pytest.mark.parametrize("id_characters", [6, MAX_ID_CHARACTERS])
async def test_pages_of_a_large_fleet_have_every_id_once(world: World, id_characters: int) -> None:
    sites = {site: tuple(f"{site}{n:0{id_characters - 1}}" for n in range(2500)) for site in "ab"}
    for site, ids in sites.items():
        devices = tuple(DeviceSummary(id=device, site=site, state=MemberState.READY) for device in reversed(ids))
        world.coordinator.fleet.update_devices(site, DeviceList(devices=devices))
    assert (await world.ask("fleet.reported")).result["next"]
    assert (await ask_reported_ids(WorldClient(world))).sites == sites
    assert (await ask_reported_ids(WorldClient(world), site="b")).sites == {"b": sites["b"]}


async def test_truncated_list_marks_every_site_below_its_gateway(world: World) -> None:
    await running_tree(world)
    world.coordinator.fleet.update_devices("g-north", DeviceList(truncated=True))
    page = await ask_reported_ids(WorldClient(world))
    assert set(page.truncated_sites) == {"north", "east", "south", "ward"}
