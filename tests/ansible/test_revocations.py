"""Covers what the playbooks revoke, with a real key directory and hub. Every host is off, and so is the coordinator."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.brokers import free_port
from fleetfed_testing.joined_hub import JoinedHub, hub

from tests.ansible.bed import ControlNode

__all__ = ["hub"]

pytestmark = pytest.mark.slow


def control_node(**groups: dict[str, Any]) -> ControlNode:
    node = ControlNode(Path("node").absolute())
    variables = {
        "ansible_host": "127.0.0.1",
        "ansible_port": free_port(),
        "fleetfed_fleet": "acme",
        "operator_directory": str(Path.cwd()),
    }
    groups = {"hubs": {"hub": {}}, "coordinators": {"cloud": {}}} | groups
    inventory = {name: {"hosts": hosts} for name, hosts in groups.items()} | {"all": {"vars": variables}}
    (node.directory / "hosts.json").write_text(json.dumps(inventory))
    return node


def revoked(hub: JoinedHub) -> set[str]:
    listing = hub.run("members")
    return {*listing["device_ids"]["revoked"], *(row["id"] for row in listing["members"] if row["revoked"])}


def test_decommission_revokes_a_replaced_devices_current_id_although_the_hub_does_not_list_it(hub: JoinedHub) -> None:
    hub.run("revoke --unlisted d-pi", 1)
    hub.invite("--id d-pi--2")
    node = control_node(devices={"pi": {}, "pi-2": {}})
    assert "The run revokes d-pi--2," in node.play("decommission", "--check", decommission="pi").output
    assert revoked(hub) == {"d-pi"}
    assert "The list was not delivered" in node.play("decommission", decommission="pi").output
    assert revoked(hub) == {"d-pi", "d-pi--2"}
    assert "The run revokes no identity" in node.play("decommission", "--check", decommission="pi").output


@pytest.mark.parametrize(
    ("groups", "arguments", "problem"),
    [
        ({"devices": {"pi": {}, "old": {"device_id": "d-pi"}}}, "-e decommission=old", "gives d-pi to pi and old"),
        ({"devices": {"pi": {}}}, "-e decommission=devices --limit pi", "one host from the inventory"),
        ({}, "-e decommission=cloud --limit cloud", "back it up"),
        ({"gateways": {"a": {"gateway_site": "main"}}}, "-e decommission=a", "lose their gateway: g-south."),
        (
            {"gateways": {"a": {"gateway_site": "south"}, "b": {"gateway_site": "south"}}},
            "-e decommission=a",
            "did not confirm that it runs g-south",
        ),
    ],
    ids=["shared id", "group", "coordinator", "child", "shared site"],
)
def test_decommission_with_a_slip_fails_and_revokes_nothing(
    hub: JoinedHub, groups: dict[str, Any], arguments: str, problem: str
) -> None:
    hub.run("invite gateway --site south --upstream main")
    play = control_node(**groups).play("decommission", *arguments.split())
    assert play.returncode
    assert problem in play.output
    assert not revoked(hub)


@pytest.mark.parametrize("arguments", ["-e replace_device=pie", "-e replace_gateway=pi", "-e replace_device=pi -l hub"])
def test_site_rejects_a_host_to_replace_that_it_would_not_visit(hub: JoinedHub, arguments: str) -> None:
    play = control_node(devices={"pi": {}}).play("site", *arguments.split())
    assert play.returncode
    assert "and within --limit" in play.output


def test_first_run_that_reaches_no_host_lists_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    play = control_node(devices={"pi": {}}).play("site", operator_directory=str(tmp_path / "none"))
    assert play.returncode
    assert "SSH access: cloud, hub, pi" in play.output
