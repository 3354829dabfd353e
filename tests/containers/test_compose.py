"""Covers docker-compose.yml as a reader runs it: a cloud, two sites with their own brokers, six devices.

All tests of this directory run in their order on one fleet. Times are the containers' own, so waiting is for what they
do.
"""

from __future__ import annotations

import json
import time
from typing import Any
from urllib.parse import quote
from urllib.request import urlopen

import pytest
from fleetfed_testing.compose_fleet import DEVICES, ComposeFleet, run

pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600)]

WATCHED = ("cloud-broker", "coordinator", "north-broker", "north-gateway", "postgres", "south-broker", "south-gateway")


@pytest.mark.smoke
def test_compose_up_produces_a_first_trained_model_version(fleet: ComposeFleet) -> None:
    fleet.until("a first version", lambda: versions(fleet) >= 2)
    print(f"first finished round {time.monotonic() - fleet.began:.1f} s after `up`")


def versions(fleet: ComposeFleet) -> int:
    """Return the coordinator's latest version; 0 while it does not answer."""
    answer = fleet.inside("operator", "sh", "-c", "fleetfed round status --json 2>/dev/null", check=False)
    return int(json.loads(answer).get("version", 0)) if answer.startswith("{") else 0


def test_all_six_devices_contribute_to_a_round(fleet: ComposeFleet) -> None:
    fleet.until("all devices in a round", lambda: any(r["contributors"] == 6 for r in fleet.round()["history"]))


@pytest.mark.parametrize("service", [*WATCHED, *DEVICES])
def test_every_container_is_healthy(fleet: ComposeFleet, service: str) -> None:
    taken = fleet.until(f"{service} to be healthy", lambda: fleet.health(service) == "healthy")
    print(f"{service} healthy, waited {taken:.0f} s")


def test_a_gateway_without_its_broker_is_not_healthy(fleet: ComposeFleet) -> None:
    command = ("fleetfed-gateway", "status", "--config", "/etc/fleetfed/gateway.toml", "--healthy")
    fleet.inside("south-gateway", *command)
    broker = fleet.container("south-broker")
    run("docker", "stop", broker)
    try:
        fleet.until("it to say so", lambda: "not healthy:" in fleet.inside("south-gateway", *command, check=False))
    finally:
        run("docker", "start", broker)
    fleet.until("it to be well", lambda: fleet.inside("south-gateway", *command, check=False) == "")


def test_prometheus_scrapes_the_coordinator_and_gateways(fleet: ComposeFleet) -> None:
    up = {"coordinator:9464", "north-gateway:9465", "south-gateway:9465"}
    fleet.until("three targets", lambda: answered(fleet, 'up{job="fleetfed"} == 1') == up)
    fleet.until("samples", lambda: answered(fleet, 'fleetfed_rounds_total{job="fleetfed"} > 0'))
    groups = asked(fleet, "rules")["groups"]
    assert groups
    assert all(rule["health"] in {"ok", "unknown"} for group in groups for rule in group["rules"])


def answered(fleet: ComposeFleet, query: str) -> set[str]:
    """Which instances a query finds."""
    return {row["metric"]["instance"] for row in asked(fleet, f"query?query={quote(query)}")["result"]}


def asked(fleet: ComposeFleet, path: str) -> Any:
    """What Prometheus answers at the port that is published."""
    port = fleet.inspect("prometheus")["NetworkSettings"]["Ports"]["9090/tcp"][0]["HostPort"]
    with urlopen(f"http://127.0.0.1:{port}/api/v1/{path}", timeout=10) as answer:
        return json.load(answer)["data"]


def test_rerunning_key_setup_preserves_existing_identities(fleet: ComposeFleet) -> None:
    sums = "find /etc/fleetfed/identity -type f ! -name sequence -exec sha256sum {} + | sort"
    before = fleet.inside("north-gateway", "sh", "-c", sums)
    fleet.compose("up", "--no-build", "--no-deps", "keys")
    assert "13 identities already existed, 0 are new" in fleet.log("keys")
    assert fleet.inside("north-gateway", "sh", "-c", sums) == before


def test_grafana_password_is_at_the_documented_path(fleet: ComposeFleet) -> None:
    path = "/fleet/grafana/password"
    password = fleet.compose("run", "--rm", "--no-deps", "--entrypoint", "cat", "keys", path).strip()
    assert len(password) > 40
