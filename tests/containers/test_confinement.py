"""Covers what the containers of docker-compose.yml may do and see, and which ports they publish."""

from __future__ import annotations

import base64
import json

import pytest
from fleetfed_testing.compose_fleet import MAIN, PORTS, SERVICES, ComposeFleet
from fleetfed_testing.containers import HOME
from fleetfed_testing.runtime_report import DESCRIBE_RUNTIME

from fleetfed.shared.trust.invitation import parse_invitation

pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600)]


@pytest.mark.parametrize("service", SERVICES)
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


@pytest.mark.parametrize("service", ["coordinator", MAIN[0]])
def test_confined_containers_use_xnnpack(fleet: ComposeFleet, service: str) -> None:
    assert "XNNPACK is in use" in fleet.inside(service, "python3", "-c", DESCRIBE_RUNTIME)


def test_no_key_or_invitation_is_in_an_environment_a_command_or_a_log(fleet: ComposeFleet) -> None:
    secrets = {fleet.inside(each, "cat", "/inbox/invitation").strip()[-60:] for each in SERVICES[1:]}.union(
        *(forms_of_keys(fleet, service) for service in SERVICES[:4])
    )
    assert len(secrets) > 10
    for service in SERVICES:
        told = json.dumps(fleet.inspect(service)) + fleet.log(service)
        assert not any(secret in told for secret in secrets), service


def forms_of_keys(fleet: ComposeFleet, service: str) -> set[str]:
    """Each key that a container has, as text would show it: a line of its PEM file, or its bytes in hex and base64."""
    found = set()
    paths = fleet.inside(service, "find", HOME, "-name", "*.key", "-o", "-name", "key.pem").split()
    assert paths
    for path in paths:
        encoded = fleet.inside(service, "base64", "-w0", path)
        data = base64.b64decode(encoded)
        if data.startswith(b"-----BEGIN"):
            found |= {line for line in data.decode().splitlines() if not line.startswith("-----")}
        else:
            found |= {encoded, base64.urlsafe_b64encode(data).decode(), data.hex()}
    return found


def test_members_share_no_volume_but_the_devices_invitation_which_has_no_keys(fleet: ComposeFleet) -> None:
    users: dict[str, list[str]] = {}
    for service in SERVICES:
        for mount in fleet.inspect(service)["Mounts"]:
            assert service == "operator" or mount["RW"] == (mount["Destination"] == HOME)
            if mount["Type"] == "volume":
                users.setdefault(mount["Name"].rpartition("_")[2], []).append(service)
    assert {name: services for name, services in users.items() if len(services) > 1} == {
        "for-hub": ["operator", "hub"],
        "for-coordinator": ["operator", "coordinator"],
        "for-devices": ["operator", *MAIN],
    }
    for service, own in {"hub": ["enroller", "broker", "gateway"], "coordinator": ["coordinator"], MAIN[0]: []}.items():
        assert fleet.inside(service, "ls", "-A", "/inbox").split() == ["invitation"]
        invitation = parse_invitation(fleet.inside(service, "cat", "/inbox/invitation"))
        assert [each.service for each in invitation.services] == own


def test_only_the_hubs_tls_ports_are_published_beyond_localhost(fleet: ComposeFleet) -> None:
    published = {
        binding["HostPort"]
        for service in SERVICES
        for bindings in (fleet.inspect(service)["HostConfig"]["PortBindings"] or {}).values()
        for binding in bindings
        if binding["HostIp"] != "127.0.0.1"
    }
    assert published == {PORTS["HUB_PORT"], PORTS["BROKER_PORT"]}


def test_device_image_contains_no_operator_code_or_dependencies(fleet: ComposeFleet) -> None:
    names = fleet.inside(
        "device-1", "sh", "-c", "cd /opt/fleetfed/lib/python3*/site-packages/fleetfed; echo * cli/[a-z]*"
    )
    assert names.split() == ["__init__.py", "cli", "device", "shared", "cli/exits.py", "cli/join"]
    modules = "sqlalchemy", "click", "pip"
    code = f"import importlib.util as u; print([m for m in {modules!r} if u.find_spec(m)])"
    assert fleet.inside("device-1", "python3", "-c", code).strip() == "[]"
