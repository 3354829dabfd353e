"""Covers a fleet with an existing broker behind a proxy: the roles' settings are rendered and checked without hosts."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from fleetfed.sdk.client.control import OperatorConfig
from tests.ansible.bed import ROOT, SECRET, ControlNode

pytestmark = pytest.mark.slow

SETTINGS = {"websocket": "/mqtt", "proxy": "http://fleet@proxy:3128", "username": "acme", "topic_prefix": "lab"}


def test_broker_variables_reach_every_role_and_no_output_shows_a_password(tmp_path: Path) -> None:
    node, roles = ControlNode(tmp_path), ("coordinator", "gateway", "device")
    variables: dict[str, Any] = {f"fleetfed_broker_{name}": value for name, value in SETTINGS.items()} | {
        "ansible_connection": "local",
        "ansible_python_interpreter": "{{ ansible_playbook_python }}",
        "fleetfed_fleet": "acme",
        "fleetfed_policy": {"modes": ["plain"]},
        "fleetfed_broker_password": SECRET,
        "hub_existing_broker": "mqtt.example.org",
        "hub_broker_port": 443,
        "device_data": "data.npz",
    }
    tasks: list[dict[str, Any]] = [{"import_role": {"name": "fleetfed.fleet.hub", "tasks_from": "init"}}]
    for role in roles:
        defaults, own, (join, *_) = (
            yaml.safe_load((ROOT / "ansible/roles" / role / part / "main.yml").read_text())
            for part in ("defaults", "vars", "tasks")
        )
        variables = defaults | own | variables
        file = {"content": "{{ common_settings | fleetfed.fleet.to_toml('/') }}", "dest": str(tmp_path / role)}
        tasks.append({"copy": file, "vars": join["vars"]})
    groups = {"all": {"vars": variables}, "hubs": {"hosts": {"hub": {}}}, "coordinators": {"hosts": {"cloud": {}}}}
    (tmp_path / "hosts.json").write_text(json.dumps(groups))
    (tmp_path / "play.yml").write_text(json.dumps([{"hosts": "hubs", "gather_facts": False, "tasks": tasks}]))

    assert "hunter2" not in node.play("play.yml", "-vvvv", "--diff").succeeded().output

    operator = OperatorConfig.load(tmp_path / ".config/fleetfed/operator.toml")
    assert (operator.hub, operator.broker.host, operator.broker.port) == ("https://hub:8443", "mqtt.example.org", 443)
    assert operator.broker.password_file is not None
    assert operator.broker.password_file.read_text() == f"{SECRET}\n"
    invitation = ".config/fleetfed/coordinator.invitation"
    node.fleetfed("join", invitation, "--dir", "joined", "--settings", "coordinator")
    for role in roles:
        table = tomllib.loads((tmp_path / role).read_text())[role]
        assert table["broker"] == SETTINGS | {"password_file": f"/{role}.broker.password"}
