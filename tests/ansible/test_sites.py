"""Covers an owner's whole job with two tiers, by what the operator sees and what applications have.

Each test continues where the last ended. To keep the hosts between runs, set ``FLEETFED_PLANT`` to a directory.
"""

from __future__ import annotations

import json
import os
import re
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing import containers
from fleetfed_testing.containers import require_engine, wait_for
from fleetfed_testing.programs import require

from tests.ansible.bed import run
from tests.ansible.plant import ADDRESSES, CLOUD, DEVICES, HUB, HUB_NAME, NORTH, S1, S2, S3, SOUTH, SPARE, Plant

pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600), pytest.mark.xdist_group("ansible")]

RELEASE = "/var/lib/fleetfed/release"
MACHINE_SETTINGS = ("kernel/core_pattern", "kernel/pid_max", "fs/file-max", "fs/protected_regular")
"""A systemd that can write the machine's settings changes these when it boots."""


def machine_state() -> list[str]:
    """Return this machine's mounts, except those of containers and other suites, and some settings of its kernel."""
    lines = Path("/proc/mounts").read_text().splitlines()
    mounts = [line for line in lines if not re.search("docker|netns|mmdebstrap", line)]
    return mounts + [Path("/proc/sys", name).read_text() for name in MACHINE_SETTINGS]


@pytest.fixture(scope="module")
def plant(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plant]:
    if os.geteuid() != 0:
        pytest.skip("needs root for systemd in containers")
    for program in ("ssh-keygen", "mosquitto_pub", "unshare"):
        require(program)
    require_engine()
    before = machine_state()
    kept = os.environ.get("FLEETFED_PLANT")
    hosts = Plant(Path(kept) if kept else tmp_path_factory.mktemp("plant"))
    try:
        if not (hosts.directory / "hosts.json").exists():
            hosts.up()
        yield hosts
    finally:
        if not kept:
            hosts.down()
    assert machine_state() == before


def wait_until_equal(read: Callable[[], object], expected: object) -> float:
    """Return the seconds that it took."""
    return wait_for(str(expected), lambda: read() == expected, lambda: str(read()))


def wait_for_sites(plant: Plant, **expected: tuple[str, str, int]) -> float:
    """Wait until `fleet list` shows each site with this state, parent and number of ready devices."""

    def sites() -> dict[str, tuple[str, str, int]]:
        rows = plant.fleetfed("fleet", "list")["gateways"]
        return {row["site"]: (row["state"], row["parent"], row["ready"]) for row in rows}

    return wait_until_equal(sites, expected)


def sites_in(plant: Plant, query: str) -> list[str]:
    """Return the sites of the series that Prometheus finds."""
    series = plant.shell(CLOUD, f"promtool query instant -o json http://localhost:9090 '{query}'")
    return sorted(row["metric"].get("site", "") for row in json.loads(series))


def members(plant: Plant) -> dict[str, str]:
    """Return the site of each device and gateway that is not revoked."""
    rows = plant.fleetfed("members")["members"]
    return {row["id"]: row["site"] for row in rows if row["role"] in ("device", "gateway") and not row["revoked"]}


def edit(plant: Plant, group: str, host: str, **variables: Any) -> None:
    groups = plant.read_inventory()
    groups[group]["hosts"][host] |= variables
    plant.write_inventory(groups)


def train(plant: Plant, rounds: int) -> None:
    """Start rounds with `mosquitto_pub`, and check that all devices count and that applications get the release."""
    before = plant.fleetfed("round", "status")["round"]
    request = json.dumps({"command": "round.start", "id": uuid.uuid4().hex, "rounds": rounds})
    tls = ".config/fleetfed/keys/identities/operator/tls"
    login = ("-h", HUB_NAME, "-p", "8883", "--cafile", f"{tls}/ca.pem", "--cert", f"{tls}/cert.pem")
    topic = "ff1/plant/_/o/operator/up/json"
    plant.run("mosquitto_pub", *login, "--key", f"{tls}/key.pem", "-q", "1", "-t", topic, "-m", request).succeeded()

    def finished() -> list[dict[str, Any]]:
        status = plant.fleetfed("round", "status")
        rows = [row for row in status["history"] if row["round"] > before and row["outcome"] != "evaluated"]
        return rows if status["state"] == "finished" else []

    wait_until_equal(lambda: len(finished()), rounds)
    assert [(row["outcome"], row["contributors"]) for row in finished()] == [("committed", len(DEVICES))] * rounds

    def released() -> int:
        rows = plant.fleetfed("release", "list")["releases"]
        return max((row["version"] for row in rows if row["state"] == "active"), default=0)

    # Version 1 only guesses. The gate may keep an earlier release if the new versions are no better.
    wait_until_equal(lambda: released() > 1, True)

    def models() -> set[str]:
        return {plant.shell(host, f"sha256sum < {RELEASE}/model.tflite | cut -c -64", check=False) for host in DEVICES}

    def released_model() -> set[str]:
        version = released()
        return {row["sha256"] for row in plant.fleetfed("model", "list")["versions"] if row["version"] == version}

    wait_until_equal(lambda: models() == released_model(), True)


def processes(plant: Plant) -> list[str]:
    """Return the process IDs of the devices and of the nested gateway, which change with a restart."""
    units = dict.fromkeys(DEVICES, "fleetfed-device") | {SOUTH: "fleetfed-gateway-container"}
    return [plant.shell(host, f"systemctl show -p MainPID --value {unit}") for host, unit in units.items()]


# --- The first day ----------------------------------------------------------------------------------------------------


def test_one_playbook_sets_up_two_tiers_with_a_container_that_reaches_only_its_parent(plant: Plant) -> None:
    connect = f"import socket; print(socket.socket().connect_ex(('{ADDRESSES[HUB]}', 8443)))"
    output = plant.play("site", "-v", "--diff").succeeded().output
    assert not re.findall(r"hunter2|ff1\.\w{8}", output)
    assert plant.shell(SOUTH, "timeout 5 python3", stdin=connect, check=False) != "0"
    assert "fleetfed" not in plant.shell(SOUTH, "dpkg --list")
    assert "ff1." not in plant.shell(SOUTH, "docker inspect fleetfed-gateway; journalctl")
    assert not list(plant.directory.rglob("*.invitation"))
    wait_for_sites(plant, north=("ready", "", 2), south=("ready", "north", 3))


def test_second_run_and_check_mode_leave_the_container_alone(plant: Plant) -> None:
    assert not plant.play("site", "--limit", f"{SOUTH},{S1}").succeeded().changed
    assert not plant.play("site", "--check", "--limit", SOUTH).succeeded().changed


def test_rounds_from_mosquitto_pub_count_both_tiers_and_reach_the_applications(plant: Plant) -> None:
    plant.fleetfed("round", "allow-json")
    train(plant, 3)


def test_metrics_on_an_ipv6_address_are_scraped_there_and_nowhere_else(plant: Plant) -> None:
    wait_until_equal(lambda: sites_in(plant, "fleetfed_site_connected == 1"), ["north", "south"])
    connect = "import socket; print(socket.socket().connect_ex(('127.0.0.1', 9464)))"
    assert plant.shell(CLOUD, "python3", stdin=connect) != "0"


# --- The second day ---------------------------------------------------------------------------------------------------


def test_nested_site_that_is_cut_off_is_shown_as_down_and_alone_raises_the_alert(plant: Plant) -> None:
    plant.cut_inside(NORTH)
    wait_for_sites(plant, north=("ready", "", 2), south=("down", "north", 0))
    assert plant.fleetfed("round", "status")["sites_not_ready"] == {"south": "down"}
    wait_until_equal(lambda: sites_in(plant, 'ALERTS{alertname="FleetfedSiteDown"}'), ["south"])
    assert sites_in(plant, 'ALERTS{severity="page"}') == ["south"]
    plant.shell(S1, f"test -s {RELEASE}/model.tflite")


def test_members_follow_a_gateway_that_is_replaced_under_a_new_name_without_a_restart(plant: Plant) -> None:
    before = processes(plant)
    plant.power("kill", NORTH)
    plant.serve_inside(SPARE)
    groups = plant.read_inventory()
    spare = {"gateway_site": "north", "gateway_broker": f"{SPARE}.test"}
    groups["gateways"]["hosts"] = {SPARE: spare, SOUTH: groups["gateways"]["hosts"][SOUTH]}
    plant.write_inventory(groups)

    refused = plant.play("site", "--limit", SPARE)
    assert refused.returncode
    assert f"-e replace_gateway={SPARE}" in refused.output
    assert "g-north" in members(plant)

    plant.play("site", "--limit", SPARE, replace_gateway=SPARE).succeeded()
    began = time.monotonic()
    wait_for_sites(plant, north=("ready", "", 2), south=("ready", "north", 3))
    print(f"all members are back {time.monotonic() - began:.0f} s after the playbook")
    assert processes(plant) == before
    wait_until_equal(lambda: sites_in(plant, 'ALERTS{severity="page"}'), [])


def test_changed_device_site_is_shown_by_check_mode_and_applied_by_a_run(plant: Plant) -> None:
    edit(plant, "devices", S3, device_site="north")
    (shown,) = plant.play("site", "--check", "--limit", S3).succeeded().changed
    assert "d-s3 moves from south to north" in shown
    assert members(plant)["d-s3"] == "south"
    plant.play("site", "--limit", S3).succeeded()
    wait_for_sites(plant, north=("ready", "", 3), south=("ready", "north", 2))
    train(plant, 3)


@pytest.mark.parametrize(
    ("host", "variables", "problem"),
    [
        (SOUTH, {"gateway_broker": "sooth.invalid"}, "cannot resolve sooth.invalid"),
        (SPARE, {"gateway_broker": ADDRESSES[CLOUD]}, "not an address of this host"),
        (SOUTH, {"gateway_broker": "south.test:443"}, "Port 443 is reserved for root"),
        (SPARE, {"gateway_broker": f"{SPARE}.test:22"}, "A process of the user root listens on port 22"),
        (SPARE, {"gateway_broker": f"{SPARE}.test:8884", "gateway_settings": {"stat": "x"}}, "cannot join"),
        (SOUTH, {"gateway_upsteam": "north"}, "Did you mean gateway_upstream?"),
    ],
    ids=["name", "address", "low port", "busy port", "setting", "variable"],
)
def test_slip_in_a_gateways_variables_fails_and_revokes_nothing(
    plant: Plant, host: str, variables: dict[str, Any], problem: str
) -> None:
    before = members(plant), processes(plant)
    groups = plant.read_inventory()
    edit(plant, "gateways", host, **variables)
    play = plant.play("site", "--limit", host)
    plant.write_inventory(groups)
    assert play.returncode
    assert problem in play.output
    assert (members(plant), processes(plant)) == before
    wait_for_sites(plant, north=("ready", "", 3), south=("ready", "north", 2))


def test_broker_from_the_package_moves_to_port_443_and_alone_gets_the_capability(plant: Plant) -> None:
    edit(plant, "gateways", SPARE, gateway_broker=f"{SPARE}.test:443")
    shown = "".join(plant.play("site", "--check", "--limit", SPARE).succeeded().changed)
    assert "The run revokes g-north-2 and b-north-2." in shown
    plant.play("site", "--limit", SPARE).succeeded()
    wait_for_sites(plant, north=("ready", "", 3), south=("ready", "north", 2))
    capabilities = "systemctl show -p AmbientCapabilities fleetfed-broker fleetfed-gateway"
    assert plant.shell(SPARE, capabilities).split() == [
        "AmbientCapabilities=cap_net_bind_service",
        "AmbientCapabilities=",
    ]


def test_reimaged_device_returns_with_one_run_and_needs_no_edit_of_the_inventory(plant: Plant) -> None:
    plant.reimage(S1)
    refused = plant.play("site", "--limit", S1)
    assert refused.returncode
    assert f"-e replace_device={S1}" in refused.output
    shown = "".join(plant.play("site", "--check", "--limit", S1, replace_device=S1).succeeded().changed)
    assert "The run revokes d-s1." in shown
    assert "d-s1" in members(plant)

    assert "privacy budget counts as spent" in plant.play("site", "--limit", S1, replace_device=S1).succeeded().output
    assert members(plant).keys() & {"d-s1", "d-s1--2"} == {"d-s1--2"}
    assert [row["spent"] > 0 for row in plant.fleetfed("members")["members"] if row["id"] == "d-s1--2"] == [True]
    assert not plant.play("site", "--limit", S1).succeeded().changed
    wait_for_sites(plant, north=("ready", "", 3), south=("ready", "north", 2))
    assert plant.fleetfed("fleet", "show", S1)["id"] == "d-s1--2"
    train(plant, 1)


def test_broken_image_stops_the_run_with_its_error_until_the_old_one_is_restored(plant: Plant) -> None:
    line = "raise SystemExit('broken on purpose')"
    breaking = f'cd /opt/fleetfed/lib/*/*/fleetfed/gateway && rm -r __pycache__ && echo "{line}" > __main__.py'
    image = containers.image("gateway")
    plant.shell(SOUTH, f"docker run -i --name=draft --network=none -u 0 --entrypoint=sh {image}", stdin=breaking)
    restore = "-c 'USER 10001:10001' -c 'ENTRYPOINT [\"fleetfed\"]' -c " + f"'CMD {json.dumps(containers.JOIN)}'"
    plant.shell(SOUTH, f"docker commit {restore} draft broken; docker rm -v draft")

    edit(plant, "gateways", SOUTH, gateway_image="broken")
    play = plant.play("site", "--limit", f"{SOUTH},{S1}", common_start_seconds=20)
    edit(plant, "gateways", SOUTH, gateway_image=image)
    assert play.returncode
    assert "broken on purpose" in play.output
    assert "Join the devices" not in play.output
    plant.play("site", "--limit", SOUTH).succeeded()
    plant.shell(SOUTH, "docker rmi broken")
    wait_for_sites(plant, north=("ready", "", 3), south=("ready", "north", 2))


# --- Other changes to the inventory -----------------------------------------------------------------------------------


def test_renamed_host_keeps_its_identity_once_the_inventory_gives_its_id(plant: Plant) -> None:
    before = members(plant)
    groups = plant.read_inventory()
    for group in ("all", "devices"):
        groups[group]["hosts"]["press"] = groups[group]["hosts"].pop(S2)
    plant.write_inventory(groups)
    # The host claims an ID of the other site, and the inventory does not give it that ID.
    refused = plant.play("site", "--limit", "press", device_site="north")
    assert refused.returncode
    assert "has the identity d-s2, but should be d-press. If the host was renamed, set device_id" in refused.output
    assert members(plant) == before
    edit(plant, "devices", "press", device_id="d-s2")
    assert not plant.play("site", "--limit", "press").succeeded().changed


@pytest.mark.parametrize(
    ("host", "variables", "remedy"),
    [
        (SOUTH, {"gateway_site": "east"}, "Restore gateway_site"),
        (SPARE, {"gateway_image": "other"}, "Restore gateway_image"),
        (HUB, {"hub_port": 9443}, "Restore it, or pass -e replace_hub"),
        (HUB, {"hub_address": ADDRESSES[CLOUD], "replace_hub": HUB}, "not an address of this host"),
        (HUB, {"hub_address": ADDRESSES[HUB], "replace_hub": HUB}, f"{HUB_NAME} to hub_other_names"),
    ],
    ids=["site", "image", "hub port", "hub address", "hub name"],
)
def test_difference_that_cannot_be_applied_fails_and_changes_nothing(
    plant: Plant, host: str, variables: dict[str, Any], remedy: str
) -> None:
    play = plant.play("site", "--limit", host, **variables)
    assert play.returncode
    assert remedy in play.output
    assert not play.changed


def test_changed_address_and_parent_are_shown_by_check_mode_and_applied_by_a_run(plant: Plant) -> None:
    run("docker", "network", "connect", plant.outside, f"{plant.name}-{SOUTH}")
    # The site now calls the hub directly.
    plant.shell(SOUTH, f"echo {ADDRESSES[HUB]} {HUB_NAME} >> /etc/hosts")
    edit(plant, "gateways", SOUTH, gateway_upstream="", gateway_broker="south.test:8884")
    shown = "".join(plant.play("site", "--check", "--limit", SOUTH).succeeded().changed)
    assert "the coordinator as its parent instead of north and the address south.test:8884 instead of" in shown
    assert "g-south" in members(plant)
    plant.play("site", "--limit", SOUTH).succeeded()
    assert members(plant).keys() & {"g-south", "g-south-2"} == {"g-south-2"}
    wait_for_sites(plant, north=("ready", "", 3), south=("ready", "", 2))


def test_container_keeps_its_keys_through_a_prune_and_names_the_remedy_for_a_lost_volume(plant: Plant) -> None:
    plant.shell(SOUTH, "systemctl stop fleetfed-gateway-container; docker volume prune --force")
    plant.shell(SOUTH, "docker volume inspect fleetfed-gateway")
    plant.shell(SOUTH, "docker rm fleetfed-gateway; docker volume rm fleetfed-gateway")
    play = plant.play("site", "--limit", SOUTH)
    assert play.returncode
    assert f"-e replace_gateway={SOUTH}" in play.output
    plant.play("site", "--limit", SOUTH, replace_gateway=SOUTH).succeeded()


def test_decommission_refuses_a_site_with_members_unless_it_is_told_to(plant: Plant) -> None:
    before = members(plant)
    play = plant.play("decommission", decommission=SOUTH)
    assert play.returncode
    assert "would lose their gateway: d-s1--2, d-s2." in play.output
    shown = plant.play("decommission", "--check", decommission=SOUTH, decommission_with_members=True).succeeded()
    assert "The run revokes g-south-3, b-south-3," in shown.output
    assert members(plant) == before


def test_decommission_removes_the_container_its_keys_and_the_sites_row(plant: Plant) -> None:
    plant.play("decommission", decommission=SOUTH, decommission_with_members=True).succeeded()
    left = "docker ps --all; docker volume ls; ls -R /etc/systemd; ls /var/lib; systemctl list-units --all"
    assert not re.findall(".*fleetfed.*", plant.shell(SOUTH, left))
    wait_for_sites(plant, north=("ready", "", 3))
