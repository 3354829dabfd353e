"""A broker's inventory follows the register of members."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.key_directory import device

from fleetfed.broker.acl import Access, parse_acl
from fleetfed.broker.inventory import load_inventory, render_inventory
from fleetfed.broker.render import render_acl
from fleetfed.cloud_coordinator.authority.keys.inventory import inventory_of
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError


@pytest.fixture
def keyring(tmp_path: Path) -> Keyring:
    return Keyring.create(tmp_path / "keys", "demo", now=unix_ms())


def test_inventory_reflects_issued_and_revoked_members(keyring: Keyring) -> None:
    keyring.issue(
        [
            NewMember(id="c", role=MemberRole.COORDINATOR),
            NewMember(id="op", role=MemberRole.OPERATOR),
            NewMember(id="g-area", role=MemberRole.GATEWAY, site="area"),
            NewMember(id="g-north", role=MemberRole.GATEWAY, site="north", upstream="area"),
            device("d-1"),
            device("d-2"),
        ],
        now=unix_ms(),
    )
    keyring.revoke(["d-2"], now=unix_ms())
    inventory = inventory_of(keyring)
    assert inventory.sites == {"_": "c", "area": "g-area", "north": "g-north"}
    assert {name: member.site for name, member in inventory.members.items()} == {
        "g-area": "_",
        "g-north": "area",
        "d-1": "north",
    }
    acl = parse_acl(render_acl(inventory))

    def may(who: str, access: Access, topic: str) -> bool:
        return acl.allows(access, topic, username=who, client_id=who)

    assert may("d-1", Access.WRITE, "ff1/demo/north/d/d-1/up/update")
    assert not may("d-2", Access.WRITE, "ff1/demo/north/d/d-2/up/update")
    assert may("g-north", Access.WRITE, "ff1/demo/area/g/g-north/up/propose")
    assert not may("g-north", Access.WRITE, "ff1/demo/_/g/g-north/up/propose")
    only = inventory_of(keyring, sites={"north"})
    assert only.sites == {"north": "g-north"}
    assert only.operators == ()
    assert inventory.denied == ("d-2",)
    assert {"c", "d-2", "g-area", "op", "op@1"} <= set(only.denied)
    assert "d-1" not in inventory_of(keyring, list_devices=False).denied
    with pytest.raises(ConfigError, match="has no gateway"):
        inventory_of(keyring, sites={"west"})


def test_a_broker_cannot_serve_two_coordinators(keyring: Keyring) -> None:
    keyring.issue([NewMember(id=name, role=MemberRole.COORDINATOR) for name in ("c-1", "c-2")], now=unix_ms())
    with pytest.raises(ConfigError, match=r"several coordinators \(c-1, c-2\)"):
        inventory_of(keyring)
    keyring.revoke(["c-1"], now=unix_ms())
    inventory = inventory_of(keyring)
    assert (inventory.sites, inventory.denied) == ({"_": "c-2"}, ("c-1",))


def test_acl_denies_plans_to_limited_roles_and_models_to_key_publisher(keyring: Keyring) -> None:
    people = [
        NewMember(id="fleet", role=MemberRole.OPERATOR),
        NewMember(id="site", role=MemberRole.OPERATOR, site="north"),
        NewMember(id="viewer", role=MemberRole.VIEWER),
        NewMember(id="publisher", role=MemberRole.KEY_PUBLISHER),
    ]
    keyring.issue([NewMember(id="c", role=MemberRole.COORDINATOR), *people], now=unix_ms())
    file = keyring.directory / "inventory.toml"
    file.write_text(render_inventory(inventory_of(keyring)))
    acl = parse_acl(render_acl(load_inventory(file)))

    def readers(what: str) -> list[str]:
        topic = f"ff1/demo/_/b/{what}"
        return [each.id for each in people if acl.allows(Access.READ, topic, username=each.id, client_id=each.id)]

    for what in ("plan", "camera/plan", "bulletin"):
        assert readers(what) == ["fleet"]
    for what in ("status", "camera/status", "model", "blob/ab/0"):
        assert readers(what) == ["fleet", "site", "viewer"]
    assert readers("node") == readers("revoked") == [each.id for each in people]
