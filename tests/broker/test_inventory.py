"""Reading and writing inventories."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fleetfed.broker.inventory import BrokerMember, Inventory, load_inventory, render_inventory
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.topics import MemberKind

EXAMPLE = """
fleet = "demo"
operators = ["o-alice"]
[sites]
_ = "c-main"
north = "g-north"
[members]
g-north = { kind = "g", site = "_" }
d-01 = { kind = "d", site = "north" }
"""


def test_inventory_loads_sites_operators_and_members_from_toml(tmp_path: Path) -> None:
    path = tmp_path / "inventory.toml"
    path.write_text(EXAMPLE)
    assert load_inventory(path) == Inventory(
        fleet="demo",
        sites={"_": "c-main", "north": "g-north"},
        operators=("o-alice",),
        members={"g-north": BrokerMember(MemberKind.GATEWAY, "_"), "d-01": BrokerMember(MemberKind.DEVICE, "north")},
    )


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("fleet = 1\n[sites]\n_ = 'c'", "fleet: expected str"),
        ("fleet = 'Demo!'\n[sites]\n_ = 'c'", "fleet 'Demo!'"),
        ("fleet = 'demo'", "sites: this value is missing"),
        ("fleet = 'demo'\n[sites]", "no site"),
        ("fleet = 'demo'\n[sites]\n'a b' = 'c'", "site 'a b'"),
        ("fleet = 'demo'\n[sites]\na = '+'", "node of site a"),
        ("fleet = 'demo'\nsite = 1\n[sites]\na = 'c'", "site: no such setting"),
        ("fleet = 'demo'\noperators = ['o']\n[sites]\na = 'c'", "`operators` requires site '_'"),
        ("fleet = 'demo'\noperators = 'o'\n[sites]\na = 'c'", "operators: expected a list"),
        ("fleet = 'demo'\n[sites]\na = 'c'\n[members]\nd = { kind = 'd', site = 'b' }", "site 'b' is not on"),
        ("fleet = 'demo'\n[sites]\na = 'c'\n[members]\nd = { kind = 'o', site = 'a' }", "kind 'o' is invalid"),
        ("fleet = 'demo'\n[sites]\na = 'c'\n[members]\nd = { kind = ['d'], site = 'a' }", "members.d.kind: "),
        ("fleet = 'demo'\n[sites]\na = 'c'\n[members]\n'#' = { kind = 'd', site = 'a' }", "member '#'"),
        ("fleet = 'demo'\ndenied = 'd'\n[sites]\na = 'c'", "denied: expected a list"),
        ("fleet = 'demo'\ndenied = ['c']\n[sites]\na = 'c'", "c is listed both as a member and in `denied`"),
        ("fleet = 'demo'\ntopic_prefix = 1\n[sites]\na = 'c'", "topic_prefix: expected str"),
        ("fleet = 'demo'\ntopic_prefix = 'a/#'\n[sites]\na = 'c'", "topic_prefix 'a/#' is invalid"),
        ("fleet = 'demo'\ntopic_prefix = 'a/ff1'\n[sites]\na = 'c'", "the level ff1"),
        ("fleet = 'demo'\nclient_id_prefix = '%u'\n[sites]\na = 'c'", "client_id_prefix '%u' is invalid"),
        ("fleet = ", "inventory.toml"),
    ],
)
def test_invalid_inventory_is_rejected(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "inventory.toml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=message):
        load_inventory(path)


ABOVE = Inventory(
    fleet="demo",
    sites={"_": "c-main"},
    members={"g-north": BrokerMember(MemberKind.GATEWAY, "_"), "g-south": BrokerMember(MemberKind.GATEWAY, "_")},
)
BELOW = Inventory(
    fleet="demo",
    sites={"north": "g-north"},
    members={"d-1": BrokerMember(MemberKind.DEVICE, "north")},
)


@pytest.mark.parametrize(
    "inventory", [ABOVE, BELOW, replace(BELOW, denied=("d-2",), topic_prefix="lab/a", client_id_prefix="a-")]
)
def test_an_inventory_is_written_as_it_is_read(tmp_path: Path, inventory: Inventory) -> None:
    (tmp_path / "inventory.toml").write_text(render_inventory(inventory))
    assert load_inventory(tmp_path / "inventory.toml") == inventory
