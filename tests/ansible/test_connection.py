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
        defaults, own, role_tasks = (
            yaml.safe_load((ROOT / "ansible/roles" / role / part / "main.yml").read_text())
            for part in ("defaults", "vars", "tasks")
        )
        join = next(task for task in role_tasks if "vars" in task)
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


def test_ipv6_addresses_reach_the_operator_the_authority_and_prometheus(tmp_path: Path) -> None:
    node = ControlNode(tmp_path)
    variables = {
        "ansible_connection": "local",
        "ansible_python_interpreter": "{{ ansible_playbook_python }}",
        "fleetfed_fleet": "acme",
        "monitoring_alerts": "",
        "monitoring_node_listen": "[::]:9100",
        "monitoring_targets": ["[fd00::9]:80"],
    }
    template = ROOT / "ansible/roles/monitoring/templates/prometheus.yml.j2"
    init = {"import_role": {"name": "fleetfed.fleet.hub", "tasks_from": "init"}}
    # The second one compares the addresses with the fleet that the first one has created.
    tasks = [init, init, {"template": {"src": str(template), "dest": str(tmp_path / "prometheus.yml")}}]
    groups = {
        "all": {"vars": variables},
        "hubs": {"hosts": {"hub": {"ansible_host": "fd00::1", "hub_metrics": "[fd00::1]:9467"}}},
        "coordinators": {"hosts": {"cloud": {"coordinator_metrics": "10.0.0.2:9464"}}},
        "monitoring": {"hosts": {"hub": {}}},
    }
    (tmp_path / "hosts.json").write_text(json.dumps(groups))
    (tmp_path / "play.yml").write_text(json.dumps([{"hosts": "hubs", "gather_facts": False, "tasks": tasks}]))

    node.play("play.yml").succeeded()

    operator = OperatorConfig.load(tmp_path / ".config/fleetfed/operator.toml")
    assert (operator.hub, operator.broker.host) == ("https://[fd00::1]:8443", "fd00::1")
    jobs = yaml.safe_load((tmp_path / "prometheus.yml").read_text())["scrape_configs"]
    targets = [target for job in jobs for group in job["static_configs"] for target in group["targets"]]
    assert targets == ["[fd00::1]:9100", "cloud:9464", "[fd00::1]:9467", "[fd00::9]:80"]


@pytest.mark.parametrize("playbook", ["site", "upgrade", "decommission", "revoke", "rotate"])
def test_playbook_stops_before_it_contacts_a_host_if_facts_can_override_the_inventory(
    tmp_path: Path, playbook: str
) -> None:
    node = ControlNode(tmp_path)
    (tmp_path / "hosts.json").write_text(json.dumps({"hubs": {"hosts": {"hub": {}}}, "devices": {"hosts": {"d": {}}}}))
    command = "ansible-playbook", "-i", "hosts.json", f"fleetfed.fleet.{playbook}"
    output = node.run("env", "--unset=ANSIBLE_INJECT_FACT_VARS", *command).output
    assert ("ANSIBLE_INJECT_FACT_VARS=false" in output, output.count("TASK [")) == (True, 1)
