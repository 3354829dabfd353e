"""Covers the Debian packages on hosts without a network, with dpkg, apt and Mender, while rounds run.

Each test continues where the last ended. To keep the hosts between runs, set ``FLEETFED_BED`` to a directory.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.containers import require_engine
from fleetfed_testing.programs import require
from fleetfed_testing.runtime_report import DESCRIBE_RUNTIME
from fleetfed_testing.waiting import PATIENCE, wait_until

from deploy.packages import build, catalog
from fleetfed.shared.system.jobs import Job
from tests.ansible.bed import ROOT, VOLUMES, run
from tests.packages.builds import ARCHITECTURE, FAULTS, code_package, library_package
from tests.packages.hosts import NETWORK, Host, image
from tests.packages.sandbox import run_in_unit

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1800), pytest.mark.xdist_group("packages")]

HUB, BOARD, KIOSK = HOSTS = Host("hub"), Host("board"), Host("kiosk")
"""All servers on Debian 12; a device on Debian 11; a device with a read-only root."""
BROKEN = {fault: f"1.0.{number}" for number, fault in enumerate(FAULTS, start=1)}
RUNTIME = "/packages/fleetfed-runtime_*"
STATE = "/var/lib/fleetfed"
SETTINGS = f"{STATE}/config/device/device.toml"
PUMPS = 'model = "detector"\nperiod = 1\nchannels.flow = { unit = "l/min", range = [0, 300] }'
SENSORS = """
[tasks.pumps.data.sensors]
broker.host = "localhost"
channels.flow = { topic = "plant/+/flow", unit = "l/min" }
"""
SENSOR_JOBS = (Job.SENSORS, Job.RESULTS)
GUIDE = (ROOT / "docs/how-to/packages.md").read_text()


def code(version: str) -> str:
    return f"/packages/fleetfed_{version}_all.deb"


@pytest.fixture(scope="module", autouse=True)
def packages(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    if os.geteuid() != 0:
        pytest.skip("needs root for systemd in containers")
    require("mmdebstrap")
    require_engine()
    kept = os.environ.get("FLEETFED_BED")
    directory = Path(kept or tmp_path_factory.mktemp("hosts"), "packages")
    try:
        if not directory.exists():
            start_hosts(directory)
        yield directory
    finally:
        if not kept:
            for host in HOSTS:
                host.down()
            run("docker", "network", "rm", NETWORK, check=False)
            run("docker", "volume", "rm", KIOSK.container, check=False)
            run("docker", "image", "rm", KIOSK.container, check=False)


def start_hosts(directory: Path) -> None:
    shutil.copytree(ROOT / "deploy/compose/digits", directory, dirs_exist_ok=True)
    for name in ("repository", "mender-module"):
        shutil.copy(ROOT / "deploy/packages" / name, directory)
    for name in ("runtime", "server", "images"):
        shutil.copy(library_package(name), directory)
    for fault, version in (("", "1.0"), ("", "1.1"), *BROKEN.items()):
        code_package(version, directory, fault)
    build.build_hub(directory)
    run("docker", "network", "create", "--internal", NETWORK, check=False)
    HUB.up(image("bookworm"), directory, *VOLUMES)
    BOARD.up(image("bullseye"), directory, *VOLUMES)


def operator(command: str) -> Any:
    return json.loads(HUB.shell(f"fleetfed {command} --json --timeout {PATIENCE}"))


def invite() -> str:
    return json.loads(HUB.shell("fleetfed invite device --json"))["invitation"]


def assert_trains() -> None:
    """Wait for a later round to commit. The policy needs both devices for that."""
    before = operator("round status")["round"]

    def has_committed() -> bool:
        # Each command costs a second of CPU time, which the devices need.
        time.sleep(5)
        history = operator("round status")["history"]
        return any(each["round"] > before and each["outcome"] == "committed" for each in history)

    wait_until(has_committed)


# --- Installation -----------------------------------------------------------------------------------------------------


def test_servers_install_and_join_without_a_network() -> None:
    HUB.shell(f"apt-get install --yes {RUNTIME} /packages/fleetfed-server_* /packages/fleetfed-hub_* {code('1.0')}")
    HUB.shell("cd /root; fleetfed init acme --hub hub --model digits --minimum-cohort 2")
    assert HUB.shell("fleetfed join /root/hub.invitation").count(": connected") == 3
    assert HUB.shell("fleetfed join /root/coordinator.invitation --one-host").endswith(": connected")


def test_bundled_python_trusts_the_systems_authorities_and_ignores_a_users_libraries() -> None:
    script = "import site, ssl; print(len(ssl.create_default_context().get_ca_certs()) > 100, site.ENABLE_USER_SITE)"
    assert HUB.shell("/opt/fleetfed/current/bin/python3", stdin=script) == "True False"


def test_device_without_python_connects_with_two_commands() -> None:
    BOARD.shell("! command -v python3")
    BOARD.shell(f"dpkg -i {code('1.0')} {RUNTIME}")
    assert BOARD.shell(f"fleetfed join {invite()} --data /packages/1.npz").endswith(": connected")


def test_device_shows_its_version_and_help_without_the_operators_libraries() -> None:
    assert BOARD.shell("fleetfed --version") == "fleetfed, version 1.0"
    assert "fleetfed join" in BOARD.shell("fleetfed --help")
    assert "Use sudo" in BOARD.shell("! runuser -u nobody -- fleetfed join --check 2>&1")


def test_device_and_coordinator_use_xnnpack_in_their_units() -> None:
    for host, service in ((BOARD, "device"), (HUB, "coordinator")):
        unit = host.shell(f"systemctl cat fleetfed-{service}")
        assert "XNNPACK is in use" in run_in_unit(host, unit, DESCRIBE_RUNTIME)


def test_runtime_lists_what_it_bundles_with_versions_and_licenses() -> None:
    listed = BOARD.shell("cat /usr/share/doc/fleetfed-runtime/copyright")
    for name, license in (("python", "Python"), ("openssl", "Apache"), ("numpy", "BSD"), ("ai.edge.litert", "Apache")):
        assert re.search(rf"^{name}\t\d[\d.]+\t.*{license}", listed, re.MULTILINE)


def test_status_and_check_find_the_joined_device() -> None:
    assert json.loads(BOARD.shell("fleetfed-device status --json"))["pid"] == int(BOARD.process())
    assert json.loads(BOARD.shell("fleetfed-device check --trial"))["default"]["data"] == ""
    assert "with sudo" in BOARD.shell("! runuser -u nobody fleetfed-device status 2>&1")


def test_read_only_system_keeps_its_invitation_until_it_can_join_and_needs_one_directory(packages: Path) -> None:
    install = ("sh", "-c", f"dpkg -i {RUNTIME} {code('1.0')}")
    KIOSK.down()
    run("docker", "run", f"--name={KIOSK.container}", f"--volume={packages}:/packages", image("bullseye"), *install)
    run("docker", "commit", KIOSK.container, KIOSK.container)
    join = f"fleetfed join {invite()} --data /packages/2.npz"
    KIOSK.up(KIOSK.container, packages, "--read-only")
    assert "Mount a writable partition" in KIOSK.shell(f"! {join} 2>&1")
    assert "is in memory" in KIOSK.shell(f"mount -t tmpfs none {STATE}; ! {join} 2>&1")

    run("docker", "volume", "rm", "--force", KIOSK.container)
    partition = f"--volume={KIOSK.container}:{STATE}"
    KIOSK.up(KIOSK.container, packages, "--read-only", partition)
    assert "will join when it boots" in KIOSK.shell(f"{join} --first-boot; ! fleetfed-device status 2>&1")
    KIOSK.shell(f"rm -r {STATE}/config")
    assert KIOSK.shell(join).endswith(": connected")
    # As after an A/B update, the whole system is new.
    KIOSK.up(KIOSK.container, packages, "--read-only", partition)
    KIOSK.process()


# --- Upgrades between rounds ------------------------------------------------------------------------------------------


def assert_rejected(job: Job) -> None:
    process = BOARD.process()
    said = BOARD.shell(f"! FLEETFED_UPGRADE_TIMEOUT=15 dpkg -i {code(BROKEN[job])} 2>&1")
    assert re.search(rf"the old one passes: (device )?(pumps/)?{job}", said), said
    assert "stays on 1.0-" in said
    assert BOARD.running_version() == "1.0"
    # Only these two jobs need the real service.
    assert job in (Job.BOOT, Job.CONNECTION) or BOARD.process() == process


@pytest.mark.parametrize("job", [job for job in Job if job not in SENSOR_JOBS])
def test_release_that_fails_one_job_is_rejected_while_no_round_is_open(job: Job) -> None:
    assert_rejected(job)


def test_lost_sensor_broker_is_named_and_stops_no_upgrade() -> None:
    HUB.shell("cat > /root/pumps.toml", stdin=PUMPS)
    HUB.shell("cd /root; fleetfed model build pumps.toml --out .; fleetfed keys policy allow-model pumps.tflite")
    operator("task add pumps --model /root/pumps.tflite")
    BOARD.shell(f"cp {SETTINGS} /root/before.toml; cat >> {SETTINGS}; fleetfed join --start", stdin=SENSORS)
    BOARD.wait(f"ls {STATE}/device/state/tasks/pumps/models/*.tflite")
    before = BOARD.shell("readlink /opt/fleetfed/current")
    for command in (f"dpkg -i {code('1.0')}", "fleetfed join --check", "fleetfed-device status"):
        assert "sensors' broker at localhost:1883" in BOARD.shell(f"{command} 2>&1")
    assert BOARD.shell("readlink /opt/fleetfed/current") != before


@pytest.mark.parametrize("job", SENSOR_JOBS)
def test_release_that_fails_a_sensor_job_is_rejected_without_a_sensor_broker(job: Job) -> None:
    assert_rejected(job)


def test_old_release_trains_after_the_rejected_ones_and_without_its_sensor_broker() -> None:
    operator("round start --rounds 1000 --set interval=10 --set deadline=30 --set expires=45")
    assert_trains()
    BOARD.shell(f"cat /root/before.toml > {SETTINGS}; fleetfed join --start")


# --- Upgrades during rounds -------------------------------------------------------------------------------------------


def mender(version: str) -> str:
    write = f"mender-artifact write module-image -T fleetfed -t board -n {version} -f {code(version)} -o /tmp/a.mender"
    BOARD.shell(f"{write}; install -D /packages/mender-module /usr/share/mender/modules/v3/fleetfed")
    BOARD.shell("mkdir -p $(readlink -m /var/lib/mender); echo device_type=board > /var/lib/mender/device_type")
    BOARD.shell("mkdir -p /etc/mender; echo artifact_name=first > /etc/mender/artifact_info")
    return "mender install /tmp/a.mender 2>&1"


@pytest.mark.parametrize("fault", ["import", "crash"])
def test_mender_reports_a_broken_release_and_the_old_one_runs(fault: str) -> None:
    process = BOARD.process()
    said = BOARD.shell(f"! {mender(BROKEN[fault])}")
    assert "broken on purpose" in said
    assert "stays on 1.0-" in said
    assert BOARD.running_version() == "1.0"
    assert fault == "crash" or BOARD.process() == process


def test_mender_installs_a_good_release_that_keeps_the_owners_libraries() -> None:
    BOARD.shell(f"install -D /dev/stdin {STATE}/libraries/mine.py", stdin="def same(x, y): return x, y")
    BOARD.shell("! /opt/fleetfed/current/bin/python3 -c 'import mine'")
    BOARD.shell("fleetfed join --set device.data.processing=mine:same")
    BOARD.shell(mender("1.1"))
    assert BOARD.running_version() == "1.1"
    assert BOARD.shell("dpkg --audit") == ""
    assert_trains()


def test_optional_package_reaches_the_running_device() -> None:
    BOARD.shell("! /opt/fleetfed/current/bin/python3 -c 'import PIL'")
    BOARD.shell("dpkg -i /packages/fleetfed-images_*")
    BOARD.shell(f"$(readlink /proc/{BOARD.process()}/exe) -c 'import PIL.Image'")


def publish(version: str, key: str = "fleet") -> None:
    HUB.shell(f"cp {code(version)} /srv/apt; sh /packages/repository /srv/apt {key}")


def test_apt_rejects_a_repository_that_another_key_has_signed() -> None:
    for key in ("fleet", "thief"):
        HUB.shell(f"gpg --batch --passphrase '' --quick-generate-key {key} ed25519 sign never")
    HUB.shell("gpg --export fleet > /usr/share/keyrings/fleetfed.gpg; mkdir /srv/apt; rm /etc/apt/sources.list")
    HUB.shell("systemd-run python3 -m http.server --directory /srv/apt 80")
    HUB.wait("bash -c ': </dev/tcp/hub/80'")
    files = re.findall(r"^# (/etc/\S+)\n(.*?)^```", GUIDE, re.MULTILINE | re.DOTALL)
    assert len(files) == 3
    for path, text in files:
        HUB.shell(
            f"install -D -m 644 /dev/stdin {path}", stdin=text.replace("https://apt.example.org/stable", "http://hub")
        )
    publish(BROKEN["server"], "thief")
    assert "NO_PUBKEY" in HUB.shell("! apt-get update 2>&1")


def test_unattended_upgrade_reports_a_broken_release_and_installs_the_next_one() -> None:
    process = HUB.process("coordinator")
    publish(BROKEN["server"])
    HUB.shell("apt-get update; ! unattended-upgrade")
    assert "broken on purpose" in HUB.shell("cat /var/log/unattended-upgrades/*")
    assert HUB.process("coordinator") == process
    publish("1.1")
    HUB.shell("apt-get update; unattended-upgrade")
    assert {HUB.running_version(each) for each in ("enroller", "broker", "gateway", "coordinator")} == {"1.1"}
    assert_trains()


def test_apt_completes_a_half_done_upgrade_of_the_runtime_despite_a_damaged_service(
    packages: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build, "serial", lambda name: catalog.serial(name) + (name == "runtime"))
    code_package("1.2", packages)
    build.build_libraries("runtime", ARCHITECTURE, packages / "next", fast=True)
    HUB.shell("cp /packages/next/* /srv/apt")
    publish("1.2")
    key = f"{STATE}/enroller/identity/signing.key"
    HUB.shell(f"mv {key} {key}.away; apt-get update; dpkg --unpack {code('1.2')}; ! apt-get check")
    HUB.shell("systemctl daemon-reload; systemctl start apt-daily-upgrade")
    assert HUB.shell(f"mv {key}.away {key}; dpkg --audit") == ""
    assert {HUB.running_version(each) for each in ("enroller", "coordinator")} == {"1.2"}


MOMENTS = {
    "unpacking begins": "ls unpacked/bin/*.dpkg-new",
    "unpacking is half done": "ls unpacked/lib/*/site-packages/fleetfed/gateway/*.dpkg-new",
    "unpacked": "grep -x $new unpacked/VERSION",
    "linking": "ls -d releases/$new-*",
    "trial step": "grep /$new- /run/systemd/system/fleetfed-trial-*",
    "new service starts": "grep /$new- /run/systemd/system/fleetfed-device.service",
    "new service runs": "grep /$new- /run/systemd/system/fleetfed-device.* && systemctl is-active fleetfed-device",
    "switched": "readlink current | grep /$new-",
}
CUTS = [
    *(("training", moment) for moment in ("unpacked", "linking", "trial step")),
    *(("crash", moment) for moment in ("unpacking is half done", "linking", "trial step", "new service starts")),
    *(("import", moment) for moment in ("unpacked", "linking")),
    *(("runtime", moment) for moment in ("unpacking begins", "unpacking is half done", "linking")),
    *(("good", moment) for moment in MOMENTS),
]


@pytest.mark.parametrize(("kind", "moment"), CUTS)
def test_power_cut_during_an_upgrade_leaves_a_release_that_trains(kind: str, moment: str) -> None:
    old = BOARD.running_version()
    new = BROKEN.get(kind, "1.0" if old == "1.1" else "1.1")
    files = f"{RUNTIME} {code(new)}" if kind == "runtime" else code(new)
    script = f"""
        cd /opt/fleetfed; new={new}
        # What an earlier cut has left would look like this moment.
        rm -rf releases/$new-* unpacked/VERSION; find unpacked -name '*.dpkg-new' -delete
        setsid dpkg -i {files} >/tmp/dpkg.log 2>&1 &
        until ({MOMENTS[moment]}) >/dev/null 2>&1; do kill -0 $! || {{ cat /tmp/dpkg.log; exit 1; }}; sleep 0.02; done
        kill -STOP -$!
    """
    BOARD.shell(script)
    BOARD.cut_power()
    assert BOARD.running_version() == (new if moment == "switched" else old)
    assert json.loads(BOARD.shell("fleetfed-device check --trial"))["default"]["training"] == ""


def test_masked_service_stays_off_after_a_boot() -> None:
    BOARD.shell("systemctl mask --now fleetfed-device; rm -r /run/fleetfed-started")
    BOARD.shell("systemctl start --wait fleetfed; ! systemctl is-active fleetfed-device")
    BOARD.shell("systemctl unmask fleetfed-device; fleetfed join --start")


def test_dpkg_finishes_the_interrupted_upgrade() -> None:
    BOARD.shell("dpkg --configure --pending")
    assert BOARD.shell("dpkg --audit") == ""
    assert_trains()


# --- Removal ----------------------------------------------------------------------------------------------------------


def test_removal_keeps_the_member_and_only_a_purge_deletes_it() -> None:
    key = BOARD.shell(f"sha256sum {STATE}/device/identity/signing.key")
    BOARD.shell("dpkg --remove fleetfed fleetfed-images fleetfed-runtime")
    assert "fleetfed" not in BOARD.shell("ls /opt /usr/bin /run/systemd/system; systemctl list-units --state=active")
    BOARD.shell(f"dpkg -i {RUNTIME} {code('1.1')}")
    assert BOARD.running_version() == "1.1"
    assert BOARD.shell(f"sha256sum {STATE}/device/identity/signing.key") == key
    BOARD.shell("dpkg --purge fleetfed fleetfed-runtime")
    left = BOARD.shell("ls /opt /var/lib; ls -R /etc /usr/lib/systemd; cat /etc/passwd /etc/group")
    assert not re.findall(".*fleetfed.*", left)


def test_hub_adds_its_rule_to_a_new_apparmor_profile_and_a_purge_removes_only_that() -> None:
    local = "/etc/apparmor.d/local/mosquitto"
    HUB.shell(f"mkdir -p /etc/apparmor.d/local; echo '/srv/own r,' >{local}")
    HUB.shell("cat >/etc/apparmor.d/mosquitto", stdin="profile mosquitto {\ninclude if exists <local/mosquitto>\n}\n")
    HUB.shell("fleetfed join --start")
    assert HUB.shell(f"grep -v '^#' {local}") == f"/srv/own r,\n{STATE}/broker/** r,"
    HUB.shell("dpkg --purge $(dpkg-query --show --showformat '${Package} ' 'fleetfed*')")
    assert HUB.shell(f"cat {local}") == "/srv/own r,"
