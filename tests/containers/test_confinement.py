"""Covers what the containers of docker-compose.yml may do, see and reach."""

from __future__ import annotations

import base64
import json

import pytest
from fleetfed_testing.compose_fleet import DEVICES, PROJECT, ComposeFleet, run

pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600)]

ROLES = ("coordinator", "operator", "cloud-broker", "north-broker", "north-gateway", "south-gateway", *DEVICES)


@pytest.mark.parametrize("service", ROLES)
def test_containers_run_read_only_as_non_root_without_capabilities(fleet: ComposeFleet, service: str) -> None:
    container = fleet.inspect(service)
    host = container["HostConfig"]
    assert host["ReadonlyRootfs"]
    assert container["Config"]["User"] not in {"", "0", "0:0", "root"}
    assert host["CapDrop"] == ["ALL"]
    assert not host["CapAdd"]
    assert host["SecurityOpt"] == ["no-new-privileges:true"]
    assert not host["Privileged"]
    assert host["Memory"] > 0
    assert host["PidsLimit"] > 0
    # Rejected as not permitted where the kernel says so before it looks at the file system.
    assert (
        fleet.inside(service, "sh", "-c", "echo x > /usr/x || echo x > /opt/x", check=False).count("cannot create") == 2
    )
    status = fleet.inside(service, "cat", "/proc/1/status")
    permissions = dict(line.split(":\t", 1) for line in status.splitlines() if ":\t" in line)
    assert int(permissions["CapEff"], 16) == 0
    assert int(permissions["CapBnd"], 16) == 0
    assert permissions["NoNewPrivs"].strip() == "1"


@pytest.mark.parametrize("service", [name for name in ROLES if name != "operator"])
def test_settings_and_identity_cannot_be_written(fleet: ComposeFleet, service: str) -> None:
    assert "cannot create" in fleet.inside(service, "sh", "-c", "echo x > /etc/fleetfed/x", check=False)


def test_no_secret_is_in_an_environment_a_command_or_an_image(fleet: ComposeFleet) -> None:
    secrets = {fleet.inside("postgres", "cat", "/etc/fleetfed/password").strip()}
    for service in ("coordinator", "operator", "north-gateway", "north-broker", "north-device-1"):
        secrets |= forms_of_keys(fleet, service)
    assert len(secrets) > 10
    for service in fleet.services():
        told = json.dumps(fleet.inspect(service))
        assert not any(secret in told for secret in secrets), service
        for variable in fleet.inspect(service)["Config"]["Env"]:
            name, _, value = variable.partition("=")
            # A path to a secret is no secret.
            assert value.startswith("/") or not any(
                word in name.lower() for word in ("password", "secret", "key", "token")
            )
    for role in ("broker", "gateway", "device", "coordinator"):
        told = run("docker", "history", "--no-trunc", f"fleetfed/{role}:0.3.0")
        assert not any(secret in told for secret in secrets), role
        paths = run(
            "docker",
            "run",
            "--rm",
            "--network",
            "none",
            "--entrypoint",
            "find",
            f"fleetfed/{role}:0.3.0",
            "/etc/fleetfed",
            "/var/lib/fleetfed",
            "-not",
            "-type",
            "d",
        )
        assert paths == "", role


def forms_of_keys(fleet: ComposeFleet, service: str) -> set[str]:
    """Each key that a container has, as text would show it: a line of its PEM file, or its bytes in hex and base64."""
    found = set()
    paths = fleet.inside(service, "find", "/etc/fleetfed", "-name", "*key*", "-type", "f").split()
    assert paths
    for path in paths:
        encoded = fleet.inside(service, "base64", "-w0", path)
        data = base64.b64decode(encoded)
        if data.startswith(b"-----BEGIN"):
            found |= {line for line in data.decode().splitlines() if not line.startswith("-----")}
        else:
            found |= {encoded, base64.urlsafe_b64encode(data).decode(), data.hex()}
    return found


def test_a_secret_is_mounted_in_its_owners_container_alone(fleet: ComposeFleet) -> None:
    users: dict[str, list[str]] = {}
    for service in fleet.services():
        for mount in fleet.inspect(service)["Mounts"]:
            if mount["Type"] == "volume" and not mount["Name"].endswith("-state"):
                users.setdefault(mount["Name"], []).append(service)
                assert not mount["RW"] or service in {"keys", "operator", "postgres", "prometheus"}, (service, mount)
    assert all(len([each for each in services if each != "keys"]) <= 1 for services in users.values()), users
    modes = fleet.inside("north-gateway", "sh", "-c", "find /etc/fleetfed/identity -type f -printf '%m\\n' | sort -u")
    assert modes.split() == ["600"]


def test_device_image_contains_no_operator_code_or_dependencies(fleet: ComposeFleet) -> None:
    names = fleet.inside("north-device-1", "sh", "-c", "ls /opt/fleetfed/lib/python3*/site-packages/fleetfed").split()
    assert sorted(name for name in names if not name.startswith("_")) == ["device", "shared"]
    commands = fleet.inside("north-device-1", "sh", "-c", "ls /opt/fleetfed/bin/fleetfed*").split()
    assert commands == ["/opt/fleetfed/bin/fleetfed-device"]
    modules = "sqlalchemy", "click", "pip"
    code = f"import importlib.util as u; print([m for m in {modules!r} if u.find_spec(m)])"
    assert fleet.inside("north-device-1", "/opt/fleetfed/bin/python3", "-c", code).strip() == "[]"


def test_a_gateway_reaches_only_its_own_broker_and_the_cloud_broker(fleet: ComposeFleet) -> None:
    addresses = [
        network["IPAddress"]
        for service in ("south-broker", "postgres")
        for network in fleet.inspect(service)["NetworkSettings"]["Networks"].values()
    ]
    assert len(addresses) >= 2
    assert reaches(fleet, "broker", 8883)
    assert reaches(fleet, "cloud-broker", 8883)
    for other in ("south-broker", "postgres", *addresses):
        assert not reaches(fleet, other, 8883)
        assert not reaches(fleet, other, 5432)


def reaches(fleet: ComposeFleet, host: str, port: int) -> bool:
    """Whether the northern gateway's container can connect to an address."""
    code = """
import socket, sys
try:
    socket.create_connection((sys.argv[1], int(sys.argv[2])), 2)
except OSError as error:
    print("no:", error)
else:
    print("yes")
"""
    answer = fleet.inside("north-gateway", "python3", "-c", code, host, str(port))
    assert answer.startswith(("yes", "no:"))
    return answer.startswith("yes")


def test_only_the_gateway_and_the_cloud_broker_are_on_an_uplink(fleet: ComposeFleet) -> None:
    networks = {service: fleet.inspect(service)["NetworkSettings"]["Networks"] for service in fleet.services()}
    assert {each for each in networks if f"{PROJECT}_north-uplink" in networks[each]} == {
        "cloud-broker",
        "north-gateway",
    }
