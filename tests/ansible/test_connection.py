"""Covers a fleet with an existing broker behind a proxy: the roles' settings are rendered and checked without hosts."""

from __future__ import annotations

import base64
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


def test_proxy_password_reaches_apt_and_join_but_no_command_line_or_output(tmp_path: Path) -> None:
    """The tasks are the role's own. Scripts in place of sudo, apt and `fleetfed join` record what they get."""
    node = ControlNode(tmp_path)
    programs = tmp_path / "bin"
    programs.mkdir()
    note_arguments = f'#!/bin/sh\necho "$*" >> {tmp_path}/commands\n'
    note_input = f'printf "%s|%s\\n" "$https_proxy" "$(cat)" >> {tmp_path}/inputs\n'
    scripts = {
        "sudo": 'while [ "$1" != /bin/sh ]; do shift; done\nexec "$@"',
        "join-fleet": note_input,
        "dpkg": "",
        "apt-get": f'{note_input}case "$*" in *--download-only) ;; *) echo "no mirror answers" >&2; exit 100;; esac',
    }
    for name, script in scripts.items():
        (programs / name).write_text(note_arguments + script)
        (programs / name).chmod(0o755)
    role = ROOT / "ansible/roles/common"
    install, invite, join = (
        yaml.safe_load((role / f"tasks/{name}.yml").read_text()) for name in ("install", "invite", "join")
    )
    wanted = ("common_prepared", "common_joined", "common_installed")
    tasks = [task for task in (*invite, *join, *install[-1]["block"]) if task.get("register") in wanted]
    tasks += [task for task in install[-1]["block"] if "ansible.builtin.assert" in task]
    (tmp_path / "invitation").write_text("ff1.invitation")
    host = {"ansible_connection": "local", "ansible_python_interpreter": "{{ ansible_playbook_python }}"}
    (tmp_path / "hosts.json").write_text(json.dumps({"devices": {"hosts": {"d-1": host}}}))
    files = [str(role / part / "main.yml") for part in ("defaults", "vars")]
    play = {"hosts": "devices", "become": True, "gather_facts": False, "vars_files": files, "tasks": tasks}
    (tmp_path / "play.yml").write_text(json.dumps([play]))
    variables = {
        "ansible_become_exe": str(programs / "sudo"),
        "common_environment": {"https_proxy": SECRET, "PATH": f"{programs}:/usr/bin:/bin"},
        "common_join": ["join-fleet"],
        "common_path": str(tmp_path / "invitation"),
        "common_invited": {},
        "common_selected": ["fleetfed"],
    }
    (tmp_path / "variables.json").write_text(json.dumps(variables))

    command = "ansible-playbook", "play.yml", "-i", "hosts.json", "-vvv", "-e", "@variables.json"
    result = node.run("env", "ANSIBLE_BECOME_ALLOW_SAME_USER=1", *command)

    assert result.returncode
    assert "no mirror answers" in result.output
    inputs = (tmp_path / "inputs").read_text().splitlines()
    assert inputs == [f"{SECRET}|{text}" for text in ("", "ff1.invitation", "", "")]
    commands = (tmp_path / "commands").read_text()
    assert commands.count("BECOME-SUCCESS") == len(wanted)
    encoded = base64.b64encode(f"export https_proxy='{SECRET}'".encode()).decode()[:-4]
    assert not any(secret in commands + result.output for secret in ("hunter2", encoded))


def test_ipv6_addresses_reach_the_operator_the_authority_and_prometheus(tmp_path: Path) -> None:
    node = ControlNode(tmp_path)
    variables = {
        "ansible_connection": "local",
        "ansible_python_interpreter": "{{ ansible_playbook_python }}",
        "fleetfed_fleet": "acme",
        "monitoring_alerts": "",
        "monitoring_alertmanagers": [],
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
