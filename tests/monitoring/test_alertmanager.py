"""Covers that the Prometheus of Ansible and of Compose delivers our alerts to a real Alertmanager.

Only paths, addresses and durations differ from what is deployed. The coordinator's target is down.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest
import yaml
from fleetfed_testing.brokers import free_port
from fleetfed_testing.programs import require
from fleetfed_testing.prometheus import hurried
from fleetfed_testing.waiting import PATIENCE, wait_until

from tests.ansible.bed import ROOT, ControlNode

pytestmark = [pytest.mark.slow, pytest.mark.needs("prometheus", "prometheus-alertmanager")]


@contextmanager
def running(*command: str | Path, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, env=os.environ | variables) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.fixture
def alertmanager(tmp_path: Path) -> Iterator[str]:
    """The address of an Alertmanager that notifies nobody."""
    config = tmp_path / "alertmanager.yml"
    config.write_text("{route: {receiver: nobody}, receivers: [{name: nobody}]}")
    address = f"127.0.0.1:{free_port()}"
    options = f"--config.file={config}", f"--storage.path={tmp_path / 'alerts'}", f"--web.listen-address={address}"
    with running(require("prometheus-alertmanager"), *options, "--cluster.listen-address="):
        yield address


def localize(config: Path, rules_by_path: dict[str, Path]) -> None:
    """Let a configuration run here: faster, with these files as its rules, and with a closed port as each target."""
    table = yaml.safe_load(config.read_text())
    (rules_path,) = table["rule_files"]
    rules = config.with_name("rules.yml")
    rules.write_text(hurried(rules_by_path[rules_path].read_text(), factor=1000, least=1))
    table["rule_files"] = [str(rules)]
    table["global"] = dict.fromkeys(table["global"], "1s")
    for job in table["scrape_configs"]:
        for group in job["static_configs"]:
            group["targets"] = [f"127.0.0.1:{free_port()}"]
    config.write_text(yaml.safe_dump(table))


def assert_page_arrives(alertmanager: str, directory: Path, *command: str | Path, **variables: str) -> None:
    def is_paged() -> bool:
        assert prometheus.poll() is None
        try:
            with urlopen(f"http://{alertmanager}/api/v2/alerts", timeout=PATIENCE) as answer:
                alerts = [(alert["labels"]["alertname"], alert["labels"]["severity"]) for alert in json.load(answer)]
        except OSError:
            alerts = []
        time.sleep(0.2)
        return ("FleetfedTargetDown", "page") in alerts

    options = f"--storage.tsdb.path={directory / 'samples'}", f"--web.listen-address=127.0.0.1:{free_port()}"
    # An alert that fires before Prometheus has discovered the Alertmanager would be sent again only after a minute.
    with running(*command, *options, "--rules.alert.resend-delay=1s", **variables) as prometheus:
        wait_until(is_paged)


def test_prometheus_of_compose_pages_the_alertmanager_that_its_variable_names(
    tmp_path: Path, alertmanager: str
) -> None:
    service = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]["prometheus"]
    mounts = {target: ROOT / source for source, target, *_ in (volume.split(":") for volume in service["volumes"])}
    files = tmp_path / "compose"
    shutil.copytree(mounts["/compose"], files, ignore=shutil.ignore_patterns("digits"))
    localize(files / "prometheus.yml", mounts)
    command = [word.replace("/compose", str(files)) for word in service["entrypoint"]]
    variables = {
        name: value.replace("${ALERTMANAGER:-}", alertmanager) for name, value in service["environment"].items()
    }
    assert_page_arrives(alertmanager, tmp_path, *command, TMPDIR=str(tmp_path), **variables)


def test_prometheus_of_ansible_pages_with_the_rules_of_the_installed_collection(
    tmp_path: Path, alertmanager: str
) -> None:
    node = ControlNode(tmp_path)
    role = tmp_path / ".ansible/collections/ansible_collections/fleetfed/fleet/roles/monitoring"
    # The role's own tasks write the two files, but not to /etc.
    written = {}
    tasks = []
    for task in yaml.safe_load((role / "tasks/main.yml").read_text())[-1]["block"]:
        copy = task.get("ansible.builtin.copy", {})
        if copy.get("dest", "").startswith("/etc/prometheus/"):
            written[copy["dest"]] = tmp_path / Path(copy["dest"]).name
            source = {key: copy[key] for key in ("src", "content") if key in copy}
            tasks.append({"copy": source | {"dest": str(written[copy["dest"]])}, "when": task.get("when", True)})
    (role / "tasks/files.yml").write_text(json.dumps(tasks))
    host = {"ansible_connection": "local", "ansible_python_interpreter": "{{ ansible_playbook_python }}"}
    groups = {name: {"hosts": {"box": host}} for name in ("monitoring", "coordinators")}
    (tmp_path / "hosts.json").write_text(json.dumps(groups))
    files = {"import_role": {"name": "fleetfed.fleet.monitoring", "tasks_from": "files"}}
    (tmp_path / "play.yml").write_text(json.dumps([{"hosts": "monitoring", "gather_facts": False, "tasks": [files]}]))
    node.play("play.yml", monitoring_alertmanagers=[alertmanager], coordinator_metrics="0.0.0.0:9464").succeeded()

    config = written["/etc/prometheus/prometheus.yml"]
    localize(config, written)
    assert_page_arrives(alertmanager, tmp_path, require("prometheus"), f"--config.file={config}")
