"""Covers the access list of a large site: its patterns give no identity a right that the exact list withholds."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from fleetfed.broker.acl import Access, parse_acl
from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.inventory import BrokerMember, Inventory
from fleetfed.broker.permissions import permissions
from fleetfed.broker.render import MAX_SITE_DEVICES_WITH_USER_BLOCKS, acl_warnings, pattern_sites, render_acl
from fleetfed.shared.mqtt.slots import slot_names
from fleetfed.shared.wire.topics import VERB_RULES, MemberKind
from tests.broker.certificates import Authority
from tests.broker.conftest import KINDS, serve

NOT_AUTHORIZED = 0x87
Right = tuple[str, Access, str]


def devices(site: str, count: int) -> dict[str, BrokerMember]:
    return {f"d-{site}-{number}": BrokerMember(MemberKind.DEVICE, site) for number in range(count)}


LARGE = devices("north", MAX_SITE_DEVICES_WITH_USER_BLOCKS + 1)
WHOLE_FLEET = Inventory(
    fleet="demo",
    sites={"_": "c-main", "north": "g-north", "south": "g-south"},
    operators=("o-alice",),
    members={
        **LARGE,
        **devices("south", 2),
        "g-north": BrokerMember(MemberKind.GATEWAY, "_"),
        "g-south": BrokerMember(MemberKind.GATEWAY, "north"),
        "g-east": BrokerMember(MemberKind.GATEWAY, "north"),
    },
    denied=("d-revoked", "d-east-0"),
)
ONE_SITE = Inventory(
    fleet="demo",
    sites={"north": "g-north"},
    members=LARGE,
    denied=("c-main", "d-revoked", "d-south-0"),
    topic_prefix="lab",
)
INVENTORIES = [pytest.param(WHOLE_FLEET, id="whole fleet"), pytest.param(ONE_SITE, id="one site")]


def identities(inventory: Inventory) -> list[str]:
    """Return all TLS names, but only two of the large site's devices and one of the operator's slots."""
    skipped = {*LARGE, *slot_names("o-alice")[1:]}
    return sorted({*permissions(inventory), *inventory.denied} - skipped | {"d-north-0", "d-north-1000"})


def topics(inventory: Inventory, *names: str) -> list[str]:
    """Return the broadcasts of every site, and the branches of these ids at every site and as every kind."""
    ends = [*(f"{rule.direction}/{verb}" for verb, rule in VERB_RULES.items()), "up/unused"]
    below = [
        "b/plan",
        "b/blob/00/0",
        *(f"{kind}/{name}/{end}" for kind in MemberKind for name in names for end in ends),
    ]
    return [f"{inventory.root(site)}/{each}" for site in ("_", "north", "south") for each in below]


def compare(exact: set[Right], patterns: set[Right]) -> None:
    assert {name for name, _, _ in exact} >= {"d-north-0", "d-north-1000", "g-north"}
    assert patterns - exact == set()
    # The site's gateway loses the branch of a device with its own id, which cannot exist.
    assert {(name, "/north/d/g-north/" in topic) for name, _, topic in exact - patterns} == {("g-north", True)}


@pytest.mark.slow
@pytest.mark.parametrize("inventory", INVENTORIES)
def test_pattern_acl_preserves_the_permissions_of_every_identity(inventory: Inventory) -> None:
    sample = set(identities(inventory))

    def granted(text: str) -> set[Right]:
        acl = parse_acl(text)
        return {
            (name, access, topic)
            for name in (*permissions(inventory), *inventory.denied)
            for topic in topics(inventory, name)
            if name in sample or topic.endswith(("/plan", "/up/state", "/dn/receipt"))
            for access in (Access.READ, Access.WRITE)
            if acl.allows(access, topic, username=name, client_id=name)
        }

    compare(granted(render_acl(inventory, exact=True)), granted(render_acl(inventory)))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("inventory", INVENTORIES)
async def test_both_brokers_enforce_exact_and_pattern_acls_equivalently(
    inventory: Inventory, kind: str, authority: Authority, tmp_path: Path
) -> None:
    names = identities(inventory)

    async def granted(text: str) -> set[Right]:
        (tmp_path / "acl").write_text(f"{text}\nuser root\ntopic readwrite #\n")
        found: set[Right] = set()
        config = BrokerConfig(tls=authority.server_files(), acl_file=tmp_path / "acl")
        with serve(kind, config, authority, tmp_path) as broker:
            root = await broker.client("root")
            for name in names:
                client, tried = await broker.client(name, version=5), topics(inventory, name, "d-north-7")
                for topic in tried:
                    if await client.publish(topic) != NOT_AUTHORIZED:
                        found.add((name, Access.WRITE, topic))
                await client.subscribe("#", qos=0)
                for topic in tried:
                    await root.publish(topic, qos=0)
                await root.ping()
                found |= {(name, Access.READ, message.topic) for message in await client.waiting()}
                await client.disconnect()
            await root.disconnect()
        return found

    compare(await granted(render_acl(inventory, exact=True)), await granted(render_acl(inventory)))


@pytest.mark.long_cases
@pytest.mark.parametrize("inventory", INVENTORIES)
def test_pattern_acl_is_unchanged_by_adding_devices_to_the_large_site(inventory: Inventory) -> None:
    larger = replace(inventory, members={**inventory.members, **devices("north", 2000)})
    assert render_acl(larger) == render_acl(inventory)


def test_pattern_acl_grants_unknown_certificates_device_access_and_warns() -> None:
    acl = parse_acl(render_acl(WHOLE_FLEET))

    def granted(name: str) -> list[tuple[Access, str]]:
        return [
            (access, topic.replace(name, "ID"))
            for topic in topics(WHOLE_FLEET, name)
            for access in (Access.READ, Access.WRITE)
            if acl.allows(access, topic, username=name, client_id=name)
        ]

    assert granted("d-new") == granted("d-north-0")
    (warning,) = acl_warnings(WHOLE_FLEET)
    assert "device permissions at site north" in warning


@pytest.mark.long
def test_a_site_keeps_exact_blocks_where_patterns_would_not_help() -> None:
    small = replace(ONE_SITE, members=devices("north", MAX_SITE_DEVICES_WITH_USER_BLOCKS))
    one_of_many = replace(ONE_SITE, denied=tuple(devices("south", 3000)))
    for inventory in (small, one_of_many):
        assert render_acl(inventory) == render_acl(inventory, exact=True)
        assert acl_warnings(inventory) == []


@pytest.mark.long
def test_second_large_site_keeps_exact_rules_and_produces_a_warning() -> None:
    members = {**WHOLE_FLEET.members, **devices("north", 5001), **devices("south", 5000)}
    inventory = replace(WHOLE_FLEET, members=members)
    assert pattern_sites(inventory) == ["north"]
    assert "Give each site its own broker" in acl_warnings(inventory)[1]
