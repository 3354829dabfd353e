"""Covers docker-compose.yml as a reader runs it: an operator, a hub, a coordinator and three devices.

All tests of this directory run in their order on one fleet. Times are the containers' own, so waiting is for what they
do.
"""

from __future__ import annotations

import json
import re
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import Request, urlopen

import pytest
from fleetfed_testing.compose_fleet import SERVICES, ComposeFleet
from fleetfed_testing.containers import HOME, build_standin, image, remove, run, start_device

pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600)]


@pytest.mark.smoke
def test_compose_up_trains_a_model_and_serves_the_dashboard_only_with_its_token(fleet: ComposeFleet) -> None:
    fleet.until("a first version", lambda: fleet.round()["version"] >= 2)
    address, token = re.findall(r"(http://127.0.0.1:\d+)/#(\S+)", fleet.log("operator"))[-1]

    def view(token: str) -> str:
        with urlopen(Request(f"{address}/view", headers={"x-token": token}), timeout=60) as answer:
            return str(answer.read().decode())

    fleet.until("the round on the dashboard", lambda: "committed" in view(token))
    with pytest.raises(HTTPError, match="403") as rejection:
        view("wrong")
    rejection.value.close()


@pytest.mark.parametrize("service", SERVICES[1:])
def test_every_member_becomes_healthy_without_a_restart(fleet: ComposeFleet, service: str) -> None:
    fleet.until(f"{service} to be healthy", lambda: fleet.health(service) == "healthy")
    fleet.until(f"{service} to be ready", lambda: fleet.is_ready(service))
    assert fleet.inspect(service)["RestartCount"] == 0


def test_a_device_outside_compose_trains_and_shares_its_model_until_it_is_revoked(fleet: ComposeFleet) -> None:
    name, release = fleet.container("visitor"), f"{HOME}/device/state/release"
    invitation = fleet.operator("invite", "device")["invitation"]
    start_device(name, invitation, f"--volume={release}", part=1)
    fleet.wait_for_round(4)
    assert invitation not in fleet.inside("visitor", "cat", "/proc/1/environ")
    (volume,) = (each["Name"] for each in fleet.inspect("visitor")["Mounts"] if each["Destination"] == release)
    application = "docker", "run", "--rm", "--user=5:5", "--group-add=10001", f"--volume={volume}:/m:ro", image("base")
    fleet.until("the model", lambda: run(*application, "grep", "-q", "TFL3", "/m/model.tflite", check=False) == "")
    fleet.operator("revoke", fleet.member("visitor"))
    fleet.wait_for_round(3)
    fleet.until("the readiness check to fail", lambda: not fleet.is_ready("visitor"))
    remove(name)


def test_down_and_up_keeps_the_members_and_the_model(fleet: ComposeFleet) -> None:
    members, version = fleet.operator("members"), fleet.round()["version"]
    fleet.compose("down")
    fleet.up("--build")
    assert fleet.round()["version"] >= version
    fleet.wait_for_round(3)
    assert fleet.operator("members") == members


def test_prometheus_scrapes_the_coordinator_and_the_gateway(fleet: ComposeFleet) -> None:
    build_standin("prometheus")
    fleet.compose("up", "--detach", "prometheus")
    fleet.until("Prometheus", lambda: "Server is ready" in fleet.log("prometheus"))
    fleet.until("both targets", lambda: answered(fleet, 'up{job="fleetfed"} == 1') == {"coordinator:9464", "hub:9465"})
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
