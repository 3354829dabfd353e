"""Covers the Ansible roles on four hosts. Tests run in the order of this file; each continues where the last ended."""

from __future__ import annotations

import json
import os
import re
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.containers import require_engine
from fleetfed_testing.programs import require
from fleetfed_testing.waiting import PATIENCE

from fleetfed.models import zoo
from tests.ansible.bed import CLOUD, DEVICES, GATEWAY, HOSTS, HUB, SECRET, SITE, Bed, Play

pytestmark = [
    pytest.mark.docker,
    pytest.mark.timeout(3600),
    pytest.mark.xdist_group("ansible"),
]

SERVICES = {
    HUB: ("fleetfed-broker", "fleetfed-enroller", "fleetfed-gateway"),
    CLOUD: ("fleetfed-device", "fleetfed-coordinator"),
    **dict.fromkeys(DEVICES, ("fleetfed-device",)),
}
PROBE = """
import pathlib, queue, sys
from fleetfed.device.link.session import ConnectionOpened, DeviceSession
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.tls import TlsFiles
tls = pathlib.Path("/var/lib/fleetfed-device/identity/tls")
files = TlsFiles(tls / "ca.pem", tls / "cert.pem", tls / "key.pem")
events = queue.Queue()
session = DeviceSession(ConnectionConfig(host="hub", client_id=sys.argv[1], tls=files), events=events)
session.start()
print("in" if isinstance(events.get(timeout=100), ConnectionOpened) else "out")
session.close()
"""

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
    made = Bed(tmp_path_factory.mktemp("ansible"), "fleetfed-test-ansible")
    try:
        made.up()
        yield made
    finally:
        made.down()


def _good(play: Play) -> Play:
    if play.returncode or any(play.failed.values()):
        pytest.fail(play.output[-6000:])
    return play


def _nothing(play: Play) -> None:
    _good(play)
    if any(play.changed.values()):
        changed = re.findall(r"TASK \[.*\] \*+\n(?:.*\n)*?changed: .*", play.output)
        pytest.fail("\n".join(changed)[-6000:])


def _round(bed: Bed, expected: int, seconds: float = 3 * PATIENCE, mode: str = "") -> dict[str, Any]:
    """Run one round as soon as so many devices are ready; the coordinator's facts about it."""
    end = time.monotonic() + seconds
    while (seen := bed.fleetfed("fleet", "list"))["devices_ready"] != expected:
        assert time.monotonic() < end, seen
        time.sleep(1)
    before: int = bed.fleetfed("round", "status")["round"]
    bed.fleetfed(
        "round", "start", "--rounds", "1", "--set", f"start_when={expected}", *(["--mode", mode] if mode else [])
    )
    assert bed.fleetfed("round", "status")["settings"]["aggregation"]["mode"] == (mode or "secure")
    while not (done := [e for e in bed.fleetfed("round", "status")["history"] if e["round"] > before]):
        assert time.monotonic() < end, bed.fleetfed("round", "status")
        time.sleep(1)
    entry: dict[str, Any] = done[-1]
    assert entry["outcome"] == "committed"
    return entry


def _version(bed: Bed, host: str) -> str:
    """Of the release that the host's last service runs, not of the one that is merely there."""
    pid = bed.shell(host, f"systemctl show -p MainPID --value {SERVICES[host][-1]}")
    return bed.shell(
        host, f"tr '\\0' '\\n' < /proc/{pid}/cmdline | head -n 1 | xargs dirname | xargs dirname | xargs basename"
    )


def _used(bed: Bed, device: str) -> int:
    """The version that the application has read; 0 while it is reading."""
    return int(json.loads(bed.shell(device, "cat /var/lib/vision/model.json", check=False) or "{}").get("version", 0))


def _probe(bed: Bed, device: str) -> str:
    return bed.shell(device, f"/opt/fleetfed/current/bin/python - {device}", stdin=PROBE)


# --- From nothing -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("group", ["enrollers", "gateways"])
def test_the_coordinators_host_may_not_enroll_or_aggregate(bed: Bed, group: str) -> None:
    shared = bed.directory / "shared.json"
    shared.write_text(json.dumps({group: {"hosts": {CLOUD: {}}}}))
    play = bed.play("site", "-i", str(shared))
    assert play.returncode
    assert f"{CLOUD} runs the coordinator and also" in play.output
    assert not any(play.changed.values())


def test_host_with_too_little_disk_space_is_rejected_before_any_change(bed: Bed) -> None:
    play = bed.play("site", common_minimum_free_mb=10**9)
    assert play.returncode
    assert "MB left on /" in play.output
    for host in HOSTS:
        assert play.changed.get(host, 0) == 0
        assert bed.shell(host, "ls -d /opt/fleetfed /etc/fleetfed 2>/dev/null", check=False) == ""


def test_one_command_provisions_four_bare_hosts(bed: Bed) -> None:
    play = _good(bed.play("site"))
    print(f"four bare hosts provisioned in {play.seconds:.0f} s")
    for host, services in SERVICES.items():
        for service in services:
            assert (
                bed.shell(host, f"systemctl is-active {service}; systemctl is-enabled {service}") == "active\nenabled"
            )


def test_provisioned_fleet_completes_a_round_with_all_devices(bed: Bed) -> None:
    assert _round(bed, 3)["contributors"] == 3


def test_the_policy_pins_the_model_and_rejects_a_plain_round(bed: Bed) -> None:
    assert bed.fleetfed("round", "status")["policy_gaps"] == []
    assert "below_policy" in str(bed.fleetfed("round", "start", "--mode", "plain", check=False))
    policy = tomllib.loads((bed.authority / "keys" / "trust" / "policy.toml").read_text())
    assert (policy["cards"], policy["other_cards"]) == ([bed.fleetfed("model", "show")["card"]], "none")


def test_application_is_notified_of_releases_and_can_read_only_release_files(bed: Bed) -> None:
    device, home = DEVICES[0], "/var/lib/fleetfed-device"
    bed.shell(device, "cat > /etc/systemd/system/vision.service && systemctl start vision", stdin=APPLICATION)
    for _ in range(3):
        _round(bed, 3)
        latest = bed.fleetfed("model", "list")["versions"][0]["version"]
        # Rounds release only some versions.
        bed.fleetfed("release", "promote", str(latest))
        end = time.monotonic() + PATIENCE
        while (used := _used(bed, device)) != latest:
            assert time.monotonic() < end, (used, latest)
            time.sleep(1)
    readable = "while read -r file; do test -r $file && echo $file; done; true"
    found = bed.shell(device, f"find {home} -type f | runuser -u vision -- sh -c '{readable}'").splitlines()
    assert found
    assert all(file.startswith(f"{home}/state/release/versions/") for file in found)


def test_site_playbook_is_idempotent(bed: Bed) -> None:
    _nothing(bed.play("site"))


def test_check_mode_succeeds_and_reports_no_changes(bed: Bed) -> None:
    _nothing(bed.play("site", "--check", "--diff"))


def test_services_are_sandboxed_and_do_not_run_as_root(bed: Bed) -> None:
    for host, services in SERVICES.items():
        for service in services:
            text = bed.shell(host, f"systemd-analyze security --no-pager {service} | tail -n 1")
            exposure = re.search(r"([0-9.]+) OK", text)
            assert exposure is not None, text
            assert float(exposure[1]) < 1.5
            pid = bed.shell(host, f"systemctl show -p MainPID --value {service}")
            assert bed.shell(host, f"stat -c %u /proc/{pid}") != "0"


def test_device_keys_stay_on_the_device_and_its_token_is_deleted(bed: Bed) -> None:
    for device in DEVICES:
        home = "/var/lib/fleetfed-device"
        assert bed.shell(device, f"test -e {home}/token && echo there", check=False) == ""
        assert bed.shell(device, f"find {home} -name '*key*' -perm /077") == ""
        key = bed.shell(device, f"sha256sum < {home}/identity/signing.key")
        copies = bed.shell(HUB, "find / -xdev -size 32c -type f -exec sha256sum {} + 2>/dev/null", check=False)
        assert key.split()[0] not in copies
        assert not list(bed.authority.rglob(f"{device}*"))


def test_unmanaged_device_enrolls_with_a_single_use_token(bed: Bed) -> None:
    file = bed.directory / "tokens.txt"
    asked: dict[str, Any] = {"enroll_tokens": 2, "enroll_owner": "ward-3", "enroll_site": SITE, "enroll_lifetime": "1h"}
    play = _good(bed.play("enroll", enroll_file=str(file), **asked))
    assert file.stat().st_mode & 0o777 == 0o600
    first, second = file.read_text().split()
    assert first not in play.output
    assert second not in play.output

    def enroll(directory: str, token: str) -> str:
        """As whoever holds the device would; its new name, or nothing."""
        program, ca = "/opt/fleetfed/current/bin/fleetfed-device", "/var/lib/fleetfed-device/ca.pem"
        # A hardware name of its own: one host stands for many, and a second identity for the same one is rejected.
        service = f"--url https://{HUB}:8443 --ca {ca} --hardware {directory}"
        command = f"{program} enroll {service} --token - --identity {directory} >/dev/null"
        return bed.shell(DEVICES[0], f"{command} && grep '^id' {directory}/fleet.toml", stdin=token, check=False)

    names = enroll("/tmp/one", first), enroll("/tmp/two", second)
    assert all(re.fullmatch(r'id = "[a-z0-9_-]+"', name) for name in names), names
    assert names[0] != names[1]
    assert enroll("/tmp/thief", first) == ""
    bed.shell(DEVICES[0], "rm -r /tmp/one /tmp/two /tmp/thief")


def test_timer_publishes_enrollment_metadata_and_its_unit_fails_on_error(bed: Bed) -> None:
    unit = "fleetfed-enroller-publish"
    assert bed.shell(HUB, f"systemctl is-active {unit}.timer; systemctl is-enabled {unit}.timer") == "active\nenabled"
    assert bed.shell(HUB, f"systemctl show -p NextElapseUSecRealtime --value {unit}.timer") != ""
    assert "devices" not in bed.fleetfed("round", "status")["trust"]["expiries"]
    bed.shell(HUB, f"systemctl start {unit}")
    assert "devices" in bed.fleetfed("round", "status")["trust"]["expiries"]
    text = bed.shell(HUB, f"systemd-analyze security --no-pager {unit} | tail -n 1")
    exposure = re.search(r"([0-9.]+) OK", text)
    assert exposure is not None, text
    assert float(exposure[1]) < 1.5
    try:
        bed.shell(CLOUD, "systemctl stop fleetfed-coordinator")
        bed.shell(HUB, f"systemctl start {unit}", check=False)
        assert bed.shell(HUB, f"systemctl is-failed {unit}") == "failed"
        assert "Start it with" in bed.shell(HUB, f"journalctl -u {unit} --no-pager -o cat")
    finally:
        bed.shell(CLOUD, "systemctl start fleetfed-coordinator")
    bed.shell(HUB, f"systemctl start {unit}")
    assert bed.shell(HUB, f"systemctl is-failed {unit}", check=False) == "inactive"


def test_vault_secret_is_written_to_a_private_file_and_never_logged(bed: Bed) -> None:
    assert bed.shell(CLOUD, "stat -c '%U %a' /etc/fleetfed/pgpass") == "fleetfed-coordinator 600"
    # The format of that file escapes colons.
    assert bed.shell(CLOUD, "cat /etc/fleetfed/pgpass") == "*:*:*:*:" + SECRET.replace(":", "\\:")
    for log in bed.directory.glob("*.log"):
        assert SECRET not in log.read_text()
    assert SECRET not in (bed.directory / "inventory" / "group_vars" / "all" / "vault.yml").read_text()


def test_broker_variables_are_applied_to_config_acl_and_password_file(bed: Bed) -> None:
    table = tomllib.loads(bed.shell(HUB, "cat /var/lib/fleetfed-gateway/gateway.toml"))["broker"]
    assert (table["topic_prefix"], table["client_id_prefix"], table["username"]) == ("lab", "bed-", GATEWAY)
    assert bed.shell(HUB, f"stat -c '%U %a' {table['password_file']}") == "fleetfed-gateway 600"
    assert bed.shell(HUB, f"cat {table['password_file']}") == SECRET
    assert SECRET not in bed.shell(HUB, "journalctl --no-pager -o cat")
    assert " lab/ff1/bed/" in bed.shell(HUB, "cat /var/lib/fleetfed-broker-files/current/acl")
    for host in HOSTS:
        bed.shell(host, "/opt/fleetfed/current/bin/python -c 'import socks'")


def test_prometheus_scrapes_every_service_and_loads_the_alert_rules(bed: Bed) -> None:
    ask = "python3 -c 'import sys, urllib.request as u; print(u.urlopen(sys.argv[1]).read().decode())' "
    end = time.monotonic() + PATIENCE
    while True:
        found = json.loads(bed.shell(HUB, ask + "http://127.0.0.1:9090/api/v1/targets"))["data"]["activeTargets"]
        up = {(each["labels"]["job"], each["labels"].get("role", "")) for each in found if each["health"] == "up"}
        if up == {("node", ""), ("fleetfed", "coordinator"), ("fleetfed", "enroller"), ("fleetfed", "gateway")}:
            break
        assert time.monotonic() < end, found
        time.sleep(1)
    rules = json.loads(bed.shell(HUB, ask + "http://127.0.0.1:9090/api/v1/rules"))["data"]["groups"]
    assert any(rule["name"].startswith("Fleetfed") for group in rules for rule in group["rules"])


# --- Upgrades ---------------------------------------------------------------------------------------------------------


def test_upgraded_fleet_runs_the_new_version_and_completes_a_round(bed: Bed) -> None:
    bed.source("0.2.0")
    play = _good(bed.play("upgrade", common_source=str(bed.directory / "source" / "0.2.0")))
    print(f"four hosts upgraded in {play.seconds:.0f} s")
    assert {_version(bed, host) for host in HOSTS} == {"0.2.0"}
    assert _round(bed, 3)["contributors"] == 3
    _nothing(bed.play("upgrade", common_source=str(bed.directory / "source" / "0.2.0")))


def test_failed_upgrade_stops_at_the_first_device_and_rolls_it_back(bed: Bed) -> None:
    bed.source("0.3.0", broken="raise SystemExit('broken on purpose')")
    play = bed.play(
        "upgrade", "--limit", ":".join(("localhost", *DEVICES)), common_source=str(bed.directory / "source" / "0.3.0")
    )
    assert play.returncode
    first, second = DEVICES
    assert f"{first} is back on 0.2.0" in play.output
    assert play.failed[first] == 1
    assert bed.shell(second, "ls -d /opt/fleetfed/0.3.0", check=False) == ""
    assert {_version(bed, device) for device in DEVICES} == {"0.2.0"}
    assert _round(bed, 3)["contributors"] == 3


def test_upgrade_can_be_rolled_back_to_an_installed_release(bed: Bed) -> None:
    _good(bed.play("upgrade", "--limit", ":".join(("localhost", HUB)), common_release="0.1.0"))
    assert _version(bed, HUB) == "0.1.0"
    assert _round(bed, 3)["contributors"] == 3


# --- Keys -------------------------------------------------------------------------------------------------------------


def test_rotation_gives_a_gateway_new_keys(bed: Bed) -> None:
    read = "sha256sum < /var/lib/fleetfed-gateway/identity/signing.key"
    before = bed.shell(HUB, read)
    lists = bed.shell(HUB, "sha256sum < /var/lib/fleetfed-broker-files/current/crl.pem")
    _good(bed.play("rotate", rotate=GATEWAY))
    assert bed.shell(HUB, read) != before
    assert bed.shell(HUB, "sha256sum < /var/lib/fleetfed-broker-files/current/crl.pem") != lists
    assert _round(bed, 3)["contributors"] == 3
    assert [gateway["id"] for gateway in bed.fleetfed("fleet", "list")["gateways"] if gateway["state"] == "ready"] == [
        f"{GATEWAY}-r1"
    ]


def test_revoked_device_is_excluded_from_the_broker_and_from_rounds(bed: Bed) -> None:
    out = DEVICES[1]
    assert _probe(bed, out) == "in"
    _good(bed.play("revoke", revoke=out))
    # New connections are rejected, whatever the device makes of it.
    assert _probe(bed, out) == "out"
    bed.shell(out, "systemctl restart --no-block fleetfed-device")
    # The broker keeps its last word, that it is ready; its gateway knows better.
    entry = _round(bed, 2)
    assert entry["contributors"] == 2
    assert entry["seconds"] < 60, "the deadline: the gateway waited"
    assert _probe(bed, DEVICES[0]) == "in"
    _nothing(bed.play("revoke", revoke=out))


def test_fleetfed_policy_variable_enables_plain_rounds(bed: Bed) -> None:
    _good(bed.play("site", "--limit", "localhost", fleetfed_policy={"modes": ["plain", "secure"]}))
    assert bed.fleetfed("round", "status")["policy_gaps"]
    assert _round(bed, 2, mode="plain")["contributors"] == 2


def test_task_variables_add_a_task_whose_release_applications_can_read(bed: Bed) -> None:
    device, model = DEVICES[0], Path(zoo.__file__).with_name("digits.tflite")
    added: dict[str, Any] = {
        "coordinator_task_models": {"b": str(model)},
        "device_task_data": {"b": str(bed.directory / f"{device}.npz")},
    }
    _good(bed.play("site", "--limit", f"{CLOUD},{device}", **added))
    assert [row["name"] for row in bed.fleetfed("task", "list")["tasks"]] == ["default", "b"]
    read = "runuser -u vision -- cat /var/lib/fleetfed/tasks/b/release/model.json"
    end = time.monotonic() + PATIENCE
    while '"version"' not in (found := bed.shell(device, read, check=False)):
        assert time.monotonic() < end, found
        time.sleep(1)


def test_decommission_removes_all_files_users_and_units(bed: Bed) -> None:
    gone = DEVICES[1]
    _good(bed.play("decommission", decommission=gone))
    left = "ls -d /opt/fleetfed* /etc/fleetfed /var/lib/fleetfed* /etc/systemd/system/*fleetfed* 2>/dev/null"
    assert bed.shell(gone, left, check=False) == ""
    assert bed.shell(gone, "getent passwd fleetfed-device", check=False) == ""
    assert bed.shell(gone, "systemctl list-units --all --plain --no-legend 'fleetfed*'") == ""
    _nothing(bed.play("decommission", decommission=gone))


# --- Style ------------------------------------------------------------------------------------------------------------


def test_the_collection_passes_ansible_lint_for_production(bed: Bed) -> None:
    done = bed.lint()
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Profile 'production' was required, and it passed" in done.stdout + done.stderr
