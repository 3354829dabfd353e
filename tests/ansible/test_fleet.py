"""Covers the playbooks, and then `fleetfed join` by hand, on four hosts with systemd.

Each test continues where the last ended. To keep the hosts between runs, set ``FLEETFED_BED`` to a directory.
"""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from fleetfed_testing.containers import require_engine
from fleetfed_testing.programs import require
from fleetfed_testing.waiting import wait_until

from fleetfed.models import zoo
from tests.ansible.bed import ADDRESSES, CLOUD, FIRST, HOSTS, HUB, SECOND, SECRET, Bed

pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600), pytest.mark.xdist_group("ansible")]

JOIN = "fleetfed join"
DEVICE = "/var/lib/fleetfed/device"
APPLICATION = """
[Service]
User=vision
StateDirectory=vision
ExecStart=/bin/sh -c "cp /var/lib/fleetfed/release/model.* /var/lib/vision && exec sleep infinity"
"""
"""Knows of the model what it read when it started, so it has to be told of each release."""


@pytest.fixture(scope="module")
def bed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bed]:
    if os.geteuid() != 0:
        pytest.skip("needs root for systemd in containers")
    require("ssh-keygen")
    require_engine()
    kept = os.environ.get("FLEETFED_BED")
    made = Bed(Path(kept) if kept else tmp_path_factory.mktemp("ansible"))
    try:
        if not (made.directory / "hosts.json").exists():
            made.up()
        yield made
    finally:
        if not kept:
            made.down()


def assert_trains(bed: Bed, devices: int, mode: str = "secure") -> None:
    wait_until(lambda: bed.fleetfed("fleet", "list")["devices_ready"] == devices)
    before = bed.fleetfed("round", "status")["round"]
    bed.fleetfed("round", "start", "--rounds", "1", "--set", f"start_when={devices}", "--mode", mode)

    def finished() -> list[tuple[str, int]]:
        status = bed.fleetfed("round", "status")
        rows = [each for each in status["history"] if each["round"] > before and status["state"] == "finished"]
        return [(each["outcome"], each["contributors"]) for each in rows]

    wait_until(finished)
    assert finished()[0] == ("committed", devices)


def process_file(bed: Bed, host: str, service: str, name: str) -> str:
    return bed.shell(host, f"cat /proc/$(systemctl show -p MainPID --value fleetfed-{service})/{name}")


def running_release(bed: Bed, host: str, service: str = "device") -> str:
    return process_file(bed, host, service, "cmdline").split("/")[4]


def members(bed: Bed) -> set[str]:
    return {each["id"] for each in bed.fleetfed("members")["members"] if not each["revoked"]}


def assert_no_member_keys(bed: Bed) -> None:
    identities = bed.directory / ".config" / "fleetfed" / "keys" / "identities"
    # The online keys of the trust metadata belong to the authority.
    keys = (path for path in identities.rglob("*key*") if path.stem not in ("snapshot", "timestamp"))
    assert {path.relative_to(identities).parts[0] for path in keys} == {"operator"}
    assert not list(bed.directory.rglob("*.invitation"))


# --- Setup ------------------------------------------------------------------------------------------------------------


def test_host_with_too_little_disk_space_is_rejected_before_any_change(bed: Bed) -> None:
    play = bed.play("site", "--limit", FIRST, common_minimum_free_mb=10**9)
    assert play.returncode
    assert "MB left in /opt" in play.output
    assert not play.changed


def test_site_provisions_bare_hosts_lists_one_that_is_off_and_logs_no_secret(bed: Bed) -> None:
    bed.power("stop", SECOND)
    output = bed.play("site", "-vvv", "--diff").succeeded().output
    assert f'later with --limit {SECOND}"' in output
    assert not re.findall(r"hunter2|ff1\.\w{8}", output)
    assert_no_member_keys(bed)
    assert bed.fleetfed("round", "status")["policy_gaps"] == []
    assert_trains(bed, 2)


def test_second_run_and_check_mode_change_nothing(bed: Bed) -> None:
    assert not bed.play("site").succeeded().changed
    assert not bed.play("site", "--check", "--limit", HUB).succeeded().changed


def test_unchanged_device_costs_at_most_twelve_ssh_calls(bed: Bed) -> None:
    output = bed.play("site", "-vvv", "--limit", FIRST).succeeded().output
    calls = output.count(f"<{ADDRESSES[FIRST]}> SSH: EXEC ")
    print(f"An unchanged device with data, a password and an application costs {calls} SSH calls.")
    assert 0 < calls <= 12


@pytest.mark.parametrize(
    "damage",
    [
        "echo >> /var/lib/fleetfed/inputs/device/d-1.npz",
        "chmod 644 /var/lib/fleetfed/config/device.broker.password",
        "chown nobody /var/lib/fleetfed/inputs/device",
        "rm /etc/systemd/system/fleetfed-device-reload.service",
    ],
    ids=["content", "mode", "owner", "missing"],
)
def test_file_that_was_changed_on_the_host_is_restored(bed: Bed, damage: str) -> None:
    files = "/var/lib/fleetfed/inputs /var/lib/fleetfed/config/*.password /etc/systemd/system/fleetfed-device-*"
    describe = f"find {files} -printf '%p %u %m %s\\n'"
    before = bed.shell(FIRST, describe)
    bed.shell(FIRST, damage)
    assert bed.play("site", "--limit", FIRST).succeeded().changed
    assert bed.shell(FIRST, describe) == before


def test_copy_of_a_joined_disk_gets_its_own_identity_on_request(bed: Bed) -> None:
    bed.power("start", SECOND)
    bed.clone(FIRST, SECOND, "/var/cache/fleetfed /var/lib/fleetfed")
    bed.shell(SECOND, "dpkg -i /var/cache/fleetfed/*.deb")
    play = bed.play("site", "--limit", SECOND)
    assert play.returncode
    assert f"has the identity {FIRST}, but should be {SECOND}" in play.output
    bed.play("site", "--limit", SECOND, replace_device=SECOND).succeeded()
    assert len({bed.shell(host, f"sha256sum {DEVICE}/identity/signing.key") for host in (FIRST, SECOND)}) == 2
    assert_trains(bed, 3)


def test_secrets_reach_only_their_service(bed: Bed) -> None:
    assert f"PGPASSWORD={SECRET}" in process_file(bed, CLOUD, "coordinator", "environ").split("\0")
    assert "hunter2" not in bed.shell(CLOUD, "systemctl show fleetfed-coordinator; journalctl")
    file = "/var/lib/fleetfed/config/gateway.broker.password"
    assert bed.shell(HUB, f"stat -c '%U %a' {file}; cat {file}") == f"fleetfed-gateway 400\n{SECRET}"


def test_application_is_notified_of_a_release_and_can_read_no_keys_or_data(bed: Bed) -> None:
    # The application needs a model to start, and the first rounds may not have released one.
    latest = str(bed.fleetfed("model", "list")["versions"][0]["version"])
    bed.fleetfed("release", "promote", latest)
    bed.wait(FIRST, f"test -e {DEVICE}/state/release/model.json")
    bed.shell(FIRST, "cat > /etc/systemd/system/vision.service; systemctl start vision", stdin=APPLICATION)
    # These versions only guess, so the device's check may hold back a newer one. It never holds back a rollback.
    bed.fleetfed("release", "promote", "1")
    bed.wait(FIRST, "grep -E '\"version\": ?1\\b' /var/lib/vision/model.json")
    readable = "while read -r file; do test -r $file && echo $file; done; true"
    found = bed.shell(
        FIRST,
        f"find /var/lib/fleetfed -type f | runuser -u vision -- sh -c '{readable}'",
    ).split()
    assert found
    others = [file for file in found if not file.startswith(f"{DEVICE}/state/release/versions/")]
    # The device reads its settings through its group. They name its passwords' files, which stay private.
    assert others == ["/var/lib/fleetfed/config/device/device.toml"]
    bed.fleetfed("release", "promote", latest)


def test_prometheus_scrapes_every_service_and_loads_the_alert_rules(bed: Bed) -> None:
    query = 'count(up{instance!~"localhost.*"} == 1) == 4'
    bed.wait(CLOUD, f"promtool query instant http://localhost:9090 '{query}' | grep '=>'")
    rules = "import urllib.request as u; print(u.urlopen('http://localhost:9090/api/v1/rules').read())"
    assert '"name":"Fleetfed' in bed.shell(CLOUD, "python3", stdin=rules)


def test_prometheus_configuration_that_someone_has_changed_is_kept(bed: Bed) -> None:
    file = "/etc/prometheus/prometheus.yml"
    bed.shell(CLOUD, f"cp {file} /root/ours; echo '  - job_name: cameras' >> {file}")
    play = bed.play("site", "--limit", CLOUD, monitoring_retention="1d")
    assert play.returncode
    assert f"Someone else wrote or changed {file}" in play.output
    assert not play.changed
    bed.shell(CLOUD, f"grep cameras {file}; cp /root/ours {file}")


# --- Changes ----------------------------------------------------------------------------------------------------------


def test_site_replaces_a_gateways_keys_and_applies_a_new_policy_task_and_password(bed: Bed) -> None:
    bed.play(
        "site",
        "--limit",
        f"{HUB},{CLOUD}",
        replace_gateway=HUB,
        fleetfed_policy={"minimum_cohort": 2, "modes": ["plain", "secure"]},
        fleetfed_broker_password=None,
        coordinator_task_models={"b": str(Path(zoo.__file__).with_name("digits.tflite"))},
        device_task_data={"b": str(bed.directory / f"{HUB}.npz")},
    ).succeeded()
    assert members(bed) & {"g-north", "g-north-2"} == {"g-north-2"}
    assert_no_member_keys(bed)
    assert "password" not in bed.shell(HUB, "ls /var/lib/fleetfed/config")
    bed.fleetfed("release", "promote", "1", "--task", "b", "--timeout", "60")
    bed.wait(HUB, "test -f /var/lib/fleetfed/tasks/b/release/model.json")
    assert_trains(bed, 3, "plain")


def test_rotate_fails_until_the_renewal_is_signed(bed: Bed) -> None:
    bed.fleetfed("keys", "renew-metadata", "targets", "--valid-for", "5d")
    away = (bed.directory / ".config/fleetfed/keys/trust/offline").rename(bed.directory / "offline")
    play = bed.play("rotate")
    assert play.returncode
    assert "targets-1" in play.output
    bed.fleetfed("keys", "sign", *(f"--key={path}" for path in away.glob("*.key")))
    bed.play("rotate").succeeded()
    assert not bed.fleetfed("keys", "status")["soon"]


def test_failed_upgrade_stops_at_the_first_device_and_rolls_it_back(bed: Bed) -> None:
    old = running_release(bed, FIRST)
    play = bed.play("upgrade", "--limit", f"{FIRST},{SECOND}", common_packages=bed.packages("1.0.1", "crash"))
    assert play.returncode
    assert "broken on purpose" in play.output
    assert f"stays on {old}" in play.output
    assert running_release(bed, FIRST) == old
    bed.shell(FIRST, f"{JOIN} --check")
    assert "1.0.1" not in bed.shell(SECOND, "ls /opt/fleetfed/releases")


def test_upgrade_passes_a_device_that_is_off_and_can_be_undone(bed: Bed) -> None:
    bed.power("stop", FIRST)
    play = bed.play("upgrade", "--limit", f"!{CLOUD}", common_packages=bed.packages("1.0.2")).succeeded()
    bed.power("start", FIRST)
    assert f'later with --limit {FIRST}"' in play.output
    for host, service in ((HUB, "enroller"), (HUB, "broker"), (HUB, "gateway"), (SECOND, "device")):
        assert running_release(bed, host, service).startswith("1.0.2-")
    bed.play("upgrade", "--limit", f"{FIRST},{SECOND}").succeeded()
    assert running_release(bed, SECOND).startswith("1.0.0-")
    assert_trains(bed, 3)


def test_revoke_removes_a_device_and_fails_for_an_unknown_name(bed: Bed) -> None:
    assert bed.play("revoke", revoke="d-99").returncode
    assert "d-hub" in bed.play("revoke", "--check", revoke="d-hub").succeeded().output
    assert "d-hub" in members(bed)
    bed.play("revoke", revoke="d-hub").succeeded()
    assert_trains(bed, 2)


def test_site_with_its_own_broker_joins_and_decommission_leaves_nothing(bed: Bed) -> None:
    before, south = members(bed), {"gateway_site": "south", "gateway_broker": ADDRESSES[SECOND]}
    (bed.directory / "south.json").write_text(json.dumps({"gateways": {"hosts": {SECOND: south}}}))
    bed.play("site", "-i", "south.json", "--limit", SECOND).succeeded()
    assert members(bed) == before | {"g-south", "b-south"}
    bed.play("decommission", "-i", "south.json", decommission=SECOND).succeeded()
    assert members(bed) == before - {SECOND}
    left = "ls /opt /etc /var/lib; ls -R /etc/systemd; cat /etc/passwd /etc/group; systemctl list-units --all"
    assert not re.findall(".*fleetfed.*", bed.shell(SECOND, left))


# --- Without Ansible --------------------------------------------------------------------------------------------------


def test_servers_join_a_new_fleet_by_hand(bed: Bed) -> None:
    bed.clone(FIRST, SECOND, "/var/cache/fleetfed")
    bed.shell(SECOND, "dpkg -i /var/cache/fleetfed/*.deb")
    for host in HOSTS:
        bed.shell(host, "systemctl stop 'fleetfed-*'; rm -rf /var/lib/fleetfed/* /etc/systemd/system/fleetfed-*")
    shutil.rmtree(bed.directory / ".config")
    made = bed.fleetfed("init", "acme", "--hub", ADDRESSES[HUB], "--model", "digits", "--minimum-cohort", "2")
    hub, coordinator = ((bed.directory / made["invitations"][name]).read_text() for name in ("hub", "coordinator"))
    assert bed.shell(HUB, f"{JOIN} -", stdin=hub).count(": connected") == 3
    assert "--one-host" in bed.shell(HUB, f"! {JOIN} - 2>&1", stdin=coordinator)
    assert ": connected" in bed.shell(CLOUD, f"{JOIN} -", stdin=coordinator)


def test_device_joins_with_data_in_a_private_home(bed: Bed) -> None:
    bed.shell(SECOND, "useradd -m pi; chmod 700 /home/pi")
    bed.put(SECOND, bed.directory / f"{SECOND}.npz", "/home/pi/data/digits.npz")
    bed.shell(SECOND, "chown -R pi: /home/pi")
    line = bed.fleetfed("invite", "device")["invitation"]
    command = f"cd /home/pi; {JOIN} {line} --data data/digits.npz"
    assert bed.shell(SECOND, command).endswith(": connected")
    assert json.loads(bed.shell(SECOND, f"{command} --json"))["changed"] is False


def test_after_a_reboot_members_rejoin_and_copies_of_an_image_join(bed: Bed) -> None:
    line = bed.fleetfed("invite", "device", "--count", "2")["invitation"]
    bed.put(FIRST, bed.directory / f"{FIRST}.npz", "/srv/digits.npz")
    bed.shell(FIRST, f"{JOIN} {line} --first-boot --data /srv/digits.npz --set device.data.scale=0.0625")
    bed.shell(FIRST, f"test ! -e {DEVICE}")
    bed.clone(FIRST, CLOUD, "/srv /var/lib/fleetfed")
    bed.power("restart", *HOSTS)
    for host in (FIRST, CLOUD):
        bed.wait(host, "test ! -e /var/lib/fleetfed/config/device.invitation")
    bed.wait(CLOUD, "systemctl is-active fleetfed-coordinator")
    assert_trains(bed, 3)


@pytest.mark.parametrize(
    ("host", "service"),
    [(HUB, "enroller"), (HUB, "broker"), (HUB, "gateway"), (CLOUD, "coordinator"), (SECOND, "device")],
)
def test_service_is_sandboxed_and_does_not_run_as_root(bed: Bed, host: str, service: str) -> None:
    bed.shell(host, f"systemd-analyze security --threshold=15 fleetfed-{service}")
    assert re.search(r"^Uid:\t[1-9]", process_file(bed, host, service, "status"), re.MULTILINE)


def test_the_collection_passes_ansible_lint_for_production(bed: Bed) -> None:
    installed = ".ansible/collections/ansible_collections/fleetfed/fleet"
    play = bed.run("ansible-lint", "--nocolor", "--offline", "--profile", "production", cwd=installed).succeeded()
    assert "Profile 'production' was required, and it passed" in play.output
