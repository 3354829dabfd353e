"""The tree: every member is connected upstream, levels halve, and names are valid in topics."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.sdk.local import layout
from fleetfed.sdk.local.layout import FleetDirectory
from fleetfed.sdk.local.topology import MAX_TIERS, build_topology, of_members
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.topics import CLOUD_SITE, check_id


@pytest.mark.long
@given(gateways=st.integers(1, 20), extra=st.integers(0, 30), tiers=st.integers(1, MAX_TIERS))
def test_every_device_reaches_the_cloud_through_one_gateway_per_tier(gateways: int, extra: int, tiers: int) -> None:
    tree = build_topology(devices=gateways + extra, gateways=gateways, tiers=tiers)
    above = {place.site: place.upstream for place in tree.gateways}
    assert len(above) == len(tree.gateways), "two gateways serve one site"
    for device in tree.devices:
        site, hops = device.site, 0
        while site != CLOUD_SITE:
            site, hops = above[site], hops + 1
        assert hops == tiers
    assert tree.tiers == tiers
    names = [gateway.id for gateway in tree.gateways] + [device.id for device in tree.devices]
    assert len(set(names)) == len(names)
    assert all(check_id(name) for name in (*names, *above))
    leaves = {place.site for place in tree.gateways if place.level == 0}
    assert {device.site for device in tree.devices} == leaves


def test_small_two_tier_topology_has_the_expected_gateways() -> None:
    tree = build_topology(devices=3, gateways=3, tiers=2)
    assert [(place.id, place.upstream, place.level) for place in tree.gateways] == [
        ("g-north", "area-1", 0),
        ("g-south", "area-1", 0),
        ("g-east", "area-2", 0),
        ("g-area-1", "_", 1),
        ("g-area-2", "_", 1),
    ]


@pytest.mark.parametrize(("devices", "gateways", "tiers"), [(1, 2, 1), (0, 0, 1), (4, 2, 0), (4, 2, MAX_TIERS + 1)])
def test_impossible_topology_raises_config_error(devices: int, gateways: int, tiers: int) -> None:
    with pytest.raises(ConfigError):
        build_topology(devices=devices, gateways=gateways, tiers=tiers)


def test_topology_is_reconstructed_from_the_member_list(tmp_path: Path) -> None:
    tree = build_topology(devices=4, gateways=3, tiers=3)
    directory = FleetDirectory(tmp_path)
    members = layout.make_keys(directory, tree, now=unix_ms()).members
    again = of_members(members)
    assert set(again.gateways) == set(tree.gateways)
    assert again.devices == tree.devices
    assert again.tiers == 3
