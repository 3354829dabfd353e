"""Covers the filters that derive a host's device ID, and compare its device with the fleet."""

from __future__ import annotations

import runpy
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fleetfed.shared.wire.topics import check_id

filters = runpy.run_path(str(Path(__file__).parents[2] / "ansible/plugins/filter/devices.py"))

GATEWAYS = [
    {"id": "g-north", "role": "gateway", "site": "north", "revoked": 0},
    {"id": "g-south", "role": "gateway", "site": "south", "revoked": 0},
    {"id": "g-west", "role": "gateway", "site": "west", "revoked": 1},
]


def row(name: str, site: str = "north", *, revoked: int = 0) -> dict[str, Any]:
    return {"id": name, "role": "device", "site": site, "owner": "acme", "revoked": revoked}


def listing(
    *rows: dict[str, Any], revoked: Iterable[str] = (), invited: Iterable[str] = (), unused: Iterable[str] = ()
) -> dict[str, Any]:
    return {"members": [*GATEWAYS, *rows], "device_ids": {"revoked": revoked, "invited": invited, "unused": unused}}


def compare(members: dict[str, Any], hosts: tuple[str, ...] = ("pi",), **wanted: Any) -> Any:
    usual = {"host": "pi", "id": "d-pi", "site": "", "owner": "", "replace": False}
    return filters["device_difference"](usual | wanted, members, hosts, ["east"])


ENROLLED = listing(row("d-pi"), invited=["d-pi"])
REPLACED = listing(row("d-pi", revoked=1), row("d-pi--2"), revoked=["d-pi"], invited=["d-pi", "d-pi--2"])
REVOKED = listing(row("d-pi", revoked=1), revoked=["d-pi"], invited=["d-pi"])


@pytest.mark.parametrize(
    ("members", "name"),
    [(ENROLLED, "d-pi"), (REPLACED, "d-pi--2"), (listing(revoked=["d-pi"], invited=["d-pi--2"]), "d-pi--2")],
    ids=["enrolled", "replaced", "not listed by a new hub"],
)
def test_device_that_matches_keeps_its_id_and_is_not_enrolled_again(members: dict[str, Any], name: str) -> None:
    difference = compare(members, site="north", owner="acme")
    assert (difference["id"], difference["is_first"]) == (name, False)
    assert not difference["problem"] + difference["move"] + difference["revoke"]


def test_only_a_device_that_cannot_have_enrolled_is_first() -> None:
    assert compare(listing())["is_first"]
    assert compare(listing(invited=["d-pi"], unused=["d-pi"]))["is_first"]
    assert not compare(listing(invited=["d-pi"]))["is_first"]


def test_hubs_list_does_not_choose_the_current_id() -> None:
    lies = listing(row("d-pi", revoked=1), row("d-pi--2"), row("d-pi--7"), invited=["d-pi"])
    assert filters["device_identity"]("d-pi", lies, ["pi"])["id"] == "d-pi"
    assert compare(lies, replace=True)["revoke"] == "d-pi"


def test_replaced_device_moves_under_its_current_id() -> None:
    assert compare(REPLACED, site="south")["move"] == "d-pi--2 moves from north to south."
    assert compare(ENROLLED, site="east")["move"] == "d-pi moves from north to east."


@pytest.mark.parametrize(
    ("members", "revoke", "name"),
    [
        (ENROLLED, "d-pi", "d-pi--2"),
        (REPLACED, "d-pi--2", "d-pi--3"),
        (REVOKED, "", "d-pi--2"),
        (listing(), "", "d-pi"),
        (listing(invited=["d-pi"], unused=["d-pi"]), "d-pi", "d-pi--2"),
        (listing(row("d-pi"), revoked=["d-pi--2"]), "d-pi", "d-pi--3"),
    ],
    ids=["enrolled", "replaced", "revoked", "new", "hidden by the hub", "next one revoked"],
)
def test_replacement_revokes_the_current_id_and_takes_the_next(members: dict[str, Any], revoke: str, name: str) -> None:
    difference = compare(members, replace=True, owner="other", site="south")
    assert (difference["revoke"], difference["id"]) == (revoke, name)
    assert not difference["problem"] + difference["move"]


@pytest.mark.parametrize(
    ("members", "wanted", "remedy"),
    [
        (REVOKED, {}, "-e replace_device=pi"),
        (listing(revoked=["d-pi"]), {}, "-e replace_device=pi"),
        (listing(row("d-pi", revoked=1)), {}, "-e replace_device=pi"),
        (ENROLLED, {"owner": "other", "site": "south"}, "Restore device_owner"),
        (ENROLLED, {"hosts": ("pi", "two"), "replace": True}, "Give each host its own device_id"),
        (REPLACED, {"id": "d-pi--2", "replace": True}, "reserved for replaced devices"),
        (ENROLLED, {"site": "sooth"}, "The site sooth has no gateway"),
        (ENROLLED, {"site": "sooth", "replace": True}, "The site sooth has no gateway"),
        (listing(row("d-pi", "west")), {}, "The site west has no gateway"),
        (listing(), {"site": "west"}, "The site west has no gateway"),
    ],
)
def test_device_with_a_problem_is_neither_moved_nor_revoked(
    members: dict[str, Any], wanted: dict[str, Any], remedy: str
) -> None:
    difference = compare(members, **wanted)
    assert remedy in difference["problem"]
    assert not difference["move"] + difference["revoke"]


@pytest.mark.long
@given(st.sets(st.from_regex(r"d-(x{40})?[a2_-]{1,6}", fullmatch=True), min_size=2, max_size=8))
@example({"d-pi", "d-pi-2", "d-pi--2", "d-pi-", f"d-{'x' * 45}a", f"d-{'x' * 45}b"})
def test_hosts_never_share_an_id_however_often_they_are_replaced(first_ids: set[str]) -> None:
    issued: list[str] = []
    for first_id in first_ids:
        own: list[str] = []
        while len(own) < 11:
            identity = filters["device_identity"](first_id, listing(revoked=own), ["pi"])
            if identity["problem"]:
                break
            own.append(check_id(identity["id"]))
        issued += own
    assert len(set(issued)) == len(issued)


def test_given_id_collides_with_the_default_id_of_another_host() -> None:
    hostvars = {"Pi.local": {}, "thief": {"device_id": "d-pi-local"}, "d-7": {}}
    assert filters["hosts_by_device_id"](list(hostvars), hostvars) == {
        "d-pi-local": ["Pi.local", "thief"],
        "d-7": ["d-7"],
    }


def test_sites_devices_include_those_that_only_the_hub_or_only_the_inventory_has() -> None:
    rows = row("d-by-hand"), row("d-gone", revoked=1), row("d-elsewhere", "south")
    members = listing(*rows, revoked=["d-gone"], invited=["d-hidden", "d-gone", "d-no-site"])
    hostvars = {host: {"device_site": "north"} for host in ("hidden", "gone", "planned")}
    hostvars |= {"no-site": {}, "elsewhere": {}}
    assert filters["devices_at"]("north", members, list(hostvars), hostvars) == ["d-by-hand", "d-hidden", "d-no-site"]
