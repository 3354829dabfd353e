"""Covers the filters that compare the inventory's servers with the fleet."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import pytest

from fleetfed.cli.options.servers import BROKER_PORT, broker_address

filters = runpy.run_path(str(Path(__file__).parents[2] / "ansible/plugins/filter/differences.py"))

MEMBERS = [
    {"id": "g-north", "role": "gateway", "site": "north", "upstream": "south", "revoked": 1},
    {"id": "g-north-2", "role": "gateway", "site": "north", "upstream": "_", "revoked": 0},
    {"id": "g-south", "role": "gateway", "site": "south", "upstream": "north", "revoked": 0},
    {"id": "b-south", "role": "broker", "site": "_", "upstream": "_", "revoked": 0},
]
SOUTH = {"site": "south", "upstream": "north", "broker": "south.test", "replace": False}
NORTH = {"site": "north", "upstream": "", "broker": "", "replace": False}
NETWORK = {"hub": "https://[fd00::1]:8443", "brokers": {"_": {"host": "fd00::1", "port": 8883, "id": "broker"}}}
HUB = {"address": "FD00:0::1", "port": "8443", "broker": "", "broker_port": 8883}


def gateway(wanted: dict[str, Any], *others: str, address: tuple[str, int] = ("south.test", 8883)) -> Any:
    hosts = [{"gateway_site": wanted["site"], "gateway_upstream": wanted["upstream"]}]
    hosts += [{"gateway_site": site} for site in others]
    brokers = {
        "_": {"host": "hub.test", "port": 8883},
        "south": {"host": address[0], "port": address[1], "id": "b-south"},
    }
    return filters["gateway_difference"](wanted, MEMBERS, brokers, hosts)


def test_gateway_is_compared_with_the_identity_that_is_not_revoked() -> None:
    assert gateway(NORTH) == {"id": "g-north-2", "identities": ["g-north-2"], "change": "", "problem": ""}
    assert gateway(NORTH | {"site": "east"}) == {"id": "", "identities": [], "change": "", "problem": ""}
    assert gateway(SOUTH)["identities"] == ["g-south", "b-south"]


@pytest.mark.parametrize("text", ["South.test", "a:1", "10.0.0.1:8883", "FD00:0::1", "[fd00::1]", "[fd00:0::1]:8884"])
def test_address_that_the_authority_has_recorded_is_no_difference(text: str) -> None:
    # Otherwise every run would replace the gateway.
    assert not gateway(SOUTH | {"broker": text}, address=broker_address(text, BROKER_PORT))["change"]


@pytest.mark.parametrize(
    ("wanted", "change"),
    [
        (SOUTH | {"broker": "south.test:8884"}, "the address south.test:8884 instead of south.test:8883"),
        (SOUTH | {"upstream": ""}, "the coordinator as its parent instead of north"),
        (NORTH | {"broker": "north.test"}, "the address north.test instead of the hub's broker"),
    ],
)
def test_other_address_or_parent_is_a_change(wanted: dict[str, Any], change: str) -> None:
    assert change in gateway(wanted)["change"]


@pytest.mark.parametrize(
    ("wanted", "problem"),
    [
        (SOUTH | {"broker": "", "upstream": ""}, "cannot return to the hub's"),
        (SOUTH | {"upstream": "east"}, "east, which has no gateway"),
        (NORTH | {"upstream": "south"}, "loop: north, south, north"),
    ],
)
def test_gateway_with_a_problem_is_not_replaced(wanted: dict[str, Any], problem: str) -> None:
    difference = gateway(wanted)
    assert problem in difference["problem"]
    assert not difference["change"]


def test_former_gateway_in_the_inventory_does_not_take_its_site_back_unless_it_is_named() -> None:
    former = SOUTH | {"broker": "old.test"}
    assert "Several hosts" in gateway(former, "south")["problem"]
    assert not gateway(former, "south")["change"]
    assert gateway(former | {"replace": True}, "south")["change"]
    assert not gateway(SOUTH, "south")["problem"]


@pytest.mark.parametrize("change", [{"address": "fd00::2"}, {"port": 443}, {"broker": "mqtt"}, {"broker_port": 443}])
def test_changed_address_of_the_hub_is_a_problem(change: dict[str, Any]) -> None:
    assert not filters["hub_problem"](HUB, NETWORK)
    assert "replace_hub" in filters["hub_problem"](HUB | change, NETWORK)


@pytest.mark.parametrize(
    ("found", "wanted", "problem"),
    [
        ({}, {}, ""),
        ({"listeners": ["fleetfed-broker"]}, {}, ""),
        ({}, {"port": 443}, ""),
        ({"first_unprivileged_port": 0}, {"port": 443, "may_be_low": False}, ""),
        ({}, {"port": "443", "may_be_low": False}, "Port 443 is reserved for root"),
        ({"is_local": False}, {"must_be_local": False}, ""),
        ({"is_local": False}, {}, "leads to 10.0.0.1, which is not an address of this host"),
        ({"addresses": []}, {}, "cannot resolve south.test"),
        ({"listeners": ["fleetfed-broker", "www-data"]}, {}, "www-data listens on port 8883"),
    ],
)
def test_address_must_resolve_and_have_a_usable_port(
    found: dict[str, Any], wanted: dict[str, Any], problem: str
) -> None:
    usual = {"addresses": ["10.0.0.1"], "is_local": True, "listeners": [], "first_unprivileged_port": 1024}
    address = {"host": "south.test", "port": 8883, "variable": "v", "user": "fleetfed-broker"}
    address |= {"may_be_low": True, "must_be_local": True}
    result = filters["address_problem"](usual | found, address | wanted)
    assert problem in result
    assert bool(result) == bool(problem)
