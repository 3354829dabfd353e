"""Covers `sudo fleetfed join` under real systemd, against hostile settings and a hostile service account.

Each test continues where the last ended.
"""

from __future__ import annotations

import json
import os
import random
import shlex
from collections.abc import Iterator

import pytest
from fleetfed_testing.containers import require_engine

from tests.ansible.bed import LoneHost

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1800), pytest.mark.xdist_group("ansible")]

DEVICE = "/var/lib/fleetfed/device"
SETTINGS = "/var/lib/fleetfed/config/device/device.toml"
UNIT = "/run/systemd/system/fleetfed-device.service"
ACCOUNT = "fleetfed-device"
PIECES = [
    *"\r\n\0\t\x0b\x0c\x1b\x85\u2028\\\"'%$:;#=@+-, é",
    *("%h", "${HOME}", "\\x0a", "\\\n", "/../../etc", " /etc", ":/usr/bin", ":rbind", "[Service]", "data"),
    "\rExecStartPre=+touch /etc/owned\r#",
]
EXAMPLES = "label," + ",".join(f"p{number}" for number in range(64)) + "\n" + ("3" + ",0.5" * 64 + "\n") * 40
SPY = """
import os, pathlib, pwd
def spy(x, y):
    status = [line for line in open("/proc/self/status") if line.startswith(("Cap", "NoNewPrivs", "Seccomp"))]
    system = "read-only" if os.statvfs("/etc").f_flag & os.ST_RDONLY else "writable"
    seen = "\\n".join([pwd.getpwuid(os.getuid()).pw_name, os.environ["MINE"], system, "".join(status)])
    is_trial = b"check" in pathlib.Path(f"/proc/{os.getppid()}/cmdline").read_bytes()
    pathlib.Path(__file__).with_name("seen-trial" if is_trial else "seen-service").write_text(seen)
    return x, y
"""
RENDER = """
import json, pathlib, sys
from fleetfed.cli.join.systemd import local_service
from fleetfed.cli.join.unit import render_unit
from fleetfed.shared.errors import ConfigError
accepted = {}
for number, text in enumerate(json.load(sys.stdin)):
    settings = {"storage": {"blobs": f"/srv/b{text}"}}
    if number % 2:
        settings = {"validation": {"path": f"/home/v{text}/x.npz"}}
    try:
        unit = render_unit(local_service("coordinator"), settings)
    except ConfigError:
        continue
    pathlib.Path(f"/run/systemd/system/probe-{number}.service").write_text(unit)
    accepted[f"probe-{number}.service"] = settings
print(json.dumps(accepted))
"""


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoneHost]:
    if os.geteuid() != 0:
        pytest.skip("needs root for systemd in containers")
    require_engine()
    made = LoneHost()
    try:
        made.up(tmp_path_factory.mktemp("host"))
        made.shell("cd /root; fleetfed init acme --hub localhost --model digits --out .; fleetfed join hub.invitation")
        made.shell("fleetfed join /root/coordinator.invitation --one-host")
        yield made
    finally:
        made.down()


def test_first_boot_erases_the_invitation_before_the_device_connects_and_still_finishes(host: LoneHost) -> None:
    line = json.loads(host.shell("fleetfed invite device --count 2 --json"))["invitation"]
    host.shell(f"fleetfed join {line} --first-boot; ln /var/lib/fleetfed/config/device.invitation /var/lib/same-blocks")
    host.shell("systemctl stop fleetfed-broker; systemctl start fleetfed")
    host.wait("test ! -e /var/lib/fleetfed/config/device.invitation")
    assert host.shell("tr -d '\\0' < /var/lib/same-blocks") == ""
    host.shell("systemctl stop fleetfed-join; test -e /var/lib/fleetfed/config/first-boot.toml")
    host.shell("! systemctl is-active fleetfed-broker && systemctl start fleetfed-broker fleetfed")
    host.wait("test ! -e /var/lib/fleetfed/config/first-boot.toml")
    host.shell("systemctl is-active fleetfed-device")
    host.shell(f"! grep -rqF -e {line} /etc /var/lib/fleetfed")


def test_systemd_accepts_every_unit_and_rates_it_as_sandboxed(host: LoneHost) -> None:
    for name in ("enroller", "broker", "gateway", "coordinator", "device"):
        assert host.shell(f"systemd-analyze verify fleetfed-{name}.service 2>&1") == ""
        host.shell(f"systemd-analyze security --threshold=15 fleetfed-{name}")
    assert host.shell("systemd-analyze verify fleetfed.service fleetfed-join.service 2>&1") == ""


def test_a_generated_hostile_path_is_rejected_or_means_only_itself_to_systemd(host: LoneHost) -> None:
    generator = random.Random(0)
    texts = [piece + "x" for piece in PIECES for _ in range(2)]
    texts += ["".join(generator.choices(PIECES, k=generator.randint(1, 4))) for _ in range(300)]
    accepted = json.loads(host.shell(f"/opt/venv/bin/python -c {shlex.quote(RENDER)}", stdin=json.dumps(texts)))
    assert 20 < len(accepted) < len(texts) / 2
    assert host.shell(f"systemd-analyze verify {' '.join(accepted)} 2>&1") == ""
    for unit, settings in accepted.items():
        shown = host.shell(f"systemctl show {unit} -p ExecStartPre -p User -p BindReadOnlyPaths -p ReadWritePaths")
        found = {name: value for name, _, value in (line.partition("=") for line in shown.split("\n")) if value}
        assert found.pop("User") == "fleetfed-coordinator"
        if "storage" in settings:
            assert list(found) == ["ReadWritePaths"]
            assert shlex.split(found["ReadWritePaths"]) == [os.path.normpath(settings["storage"]["blobs"])]
        else:
            path = os.path.dirname(os.path.normpath(settings["validation"]["path"]))
            assert found == ({"BindReadOnlyPaths": f"-{path}:{path}:rbind"} if path.startswith("/home/") else {})


def test_the_service_cannot_change_its_settings_or_its_record(host: LoneHost) -> None:
    host.shell(f"cat {DEVICE}/device.toml", user=ACCOUNT)
    assert host.shell("find /var/lib/fleetfed/config -writable 2>/dev/null || true", user=ACCOUNT) == ""


def test_settings_a_record_and_symlinks_that_the_service_plants_do_not_reach_its_unit(host: LoneHost) -> None:
    host.shell(f"install -d /home/alice; fleetfed join --only device --set device.data.path={DEVICE}/data/x.npz")
    before = host.shell(f"cat {UNIT} {SETTINGS}")
    planted = 'identity = "identity"\nstate = "/etc/owned"\n[data]\npath = "/home/alice/x.npz"\n'
    host.shell(f"cd {DEVICE}; rm device.toml; cat > device.toml; ln -s /home/alice data", stdin=planted, user=ACCOUNT)
    host.shell(f"""echo '{{"tpm": true}}' > {DEVICE}/joined.json""", user=ACCOUNT)
    assert f"Edit {SETTINGS} instead" in host.shell("fleetfed join --only device 2>&1")
    assert host.shell(f"cat {UNIT} {SETTINGS}") == before
    assert host.shell(f"readlink {DEVICE}/device.toml; test ! -e /etc/owned") == SETTINGS


def test_a_repair_does_not_follow_the_services_symlink_but_works_without_it(host: LoneHost) -> None:
    tls, join = "/var/lib/fleetfed/gateway/identity/tls", "fleetfed join /root/hub.invitation --only gateway"
    host.shell("mkdir /etc/target")
    host.shell(f"rm -r {tls}; ln -s /etc/target {tls}", user="fleetfed-gateway")
    assert "Permission denied" in host.shell(f"! {join} 2>&1")
    assert host.shell(f"ls -A /etc/target; rm {tls}") == ""
    assert host.shell(join).endswith(": connected")
    assert host.shell(f"stat -c %U {tls}/key.pem") == "fleetfed-gateway"


def test_a_status_file_can_neither_block_root_nor_control_its_terminal(host: LoneHost) -> None:
    status, check = f"{DEVICE}/state/status.json", "! timeout 60 fleetfed join --check --only device 2>&1"
    host.shell("systemctl stop fleetfed-device; echo '{\"updated\": 1e99}' > /etc/secret; chmod 600 /etc/secret")
    host.shell(f"rm {status}; mkfifo {status}", user=ACCOUNT)
    assert "has not reported" in host.shell(check)
    host.shell(f"ln -sf /etc/secret {status}", user=ACCOUNT)
    assert "Permission denied" in host.shell(check)
    hostile = json.dumps({"updated": 1, "not_ready_reason": "\x1b[2J"})
    host.shell(f"rm {status}; cat > {status}", stdin=hostile, user=ACCOUNT)
    assert host.shell(check).endswith("\\x1b[2J")


def test_an_edit_of_roots_file_keeps_its_comment_and_restarts_the_service_once(host: LoneHost) -> None:
    host.shell(f"echo '# mine' >> {SETTINGS}")
    join = "fleetfed join --only device --json --set device.data.scale=0.5"
    assert [json.loads(host.shell(join))["changed"] for _ in range(2)] == [True, False]
    assert "# mine" in host.shell(f"cat {DEVICE}/device.toml", user=ACCOUNT)


def make_release(host: LoneHost, name: str, fault: str = "true") -> str:
    """Copy the installation, run ``fault`` among its libraries, and return its `fleetfed`."""
    host.shell(f"cp -a /opt/venv /opt/{name}; sed -i s,/opt/venv,/opt/{name}, /opt/{name}/bin/fleetfed")
    host.shell(f"cd /opt/{name}/lib/*/site-packages; {fault}")
    return f"/opt/{name}/bin/fleetfed"


def upgrade(program: str) -> str:
    return f"{program} join --only device --upgrade-from /opt/venv/bin/fleetfed --timeout 30 --soak 1 2>&1"


def running_release(host: LoneHost) -> str:
    return host.shell("cut -d/ -f3 /proc/$(systemctl show -p MainPID --value fleetfed-device)/cmdline | tr -d '\\0'")


def test_join_names_unreadable_data_and_trains_a_step_once_it_is_readable(host: LoneHost) -> None:
    host.shell("install -D -m 600 /dev/stdin /srv/data/x.csv", stdin=EXAMPLES)
    host.wait(f"ls {DEVICE}/state/models/*.tflite")
    said = host.shell("fleetfed join --only device --data /srv/data/x.csv 2>&1")
    assert "/srv/data/x.csv: Permission denied" in said
    host.shell("chmod 644 /srv/data/x.csv")
    (device,) = json.loads(host.shell("fleetfed join --only device --json"))["services"]
    assert device["checks"]["training"] == device["warning"] == ""
    assert host.shell("ls /run /run/systemd/system | grep -c fleetfed-trial || true") == "0"


def test_the_trial_has_the_services_account_sandbox_and_drop_ins(host: LoneHost) -> None:
    host.shell(f"cat > {DEVICE}/spy.py", stdin=SPY, user=ACCOUNT)
    drop_in = "[Service]\nEnvironment=MINE=yes\nExecStartPre=+/bin/touch /run/started\n"
    host.shell(f"mkdir -p {UNIT}.d; cat > {UNIT}.d/mine.conf; systemctl daemon-reload", stdin=drop_in)
    host.shell("fleetfed join --only device --set device.data.processing=spy:spy")
    seen = host.shell(f"rm /run/started {DEVICE}/seen-*; fleetfed join --only device >&2; cat {DEVICE}/seen-trial")
    host.shell("test ! -e /run/started; systemctl restart fleetfed-device")
    host.wait(f"test -s {DEVICE}/seen-service")
    assert seen == host.shell(f"cat {DEVICE}/seen-service")
    assert {ACCOUNT, "yes", "NoNewPrivs:\t1", "Seccomp:\t2", "read-only"} <= set(seen.split("\n"))
    host.shell(f"sed -i /spy:spy/d {SETTINGS}; rm -r {UNIT}.d; fleetfed join --only device")


@pytest.mark.parametrize(
    ("name", "fault", "says"),
    [
        ("no-runtime", "echo 'raise ImportError(\"GLIBC\")' > ai_edge_litert/__init__.py", "GLIBC"),
        ("no-training", "echo 'TfliteTrainer.train = None' >> fleetfed/device/training/tflite.py", "device training"),
        ("crash", "echo 'run_trial = lambda *_: __import__(\"os\").abort()' >> fleetfed/device/trial.py", "status 6"),
    ],
    ids=["runtime", "training", "crash"],
)
def test_an_upgrade_to_a_release_that_cannot_train_leaves_the_old_one_running(
    host: LoneHost, name: str, fault: str, says: str
) -> None:
    said = host.shell(f"! {upgrade(make_release(host, name, fault))}")
    assert "not switched" in said
    assert says in said
    assert running_release(host) == "venv"
    host.shell(f"fleetfed join --check --only device; rm -r /opt/{name}")


def test_missing_data_and_an_outage_stop_no_upgrade(host: LoneHost) -> None:
    host.shell("mv /srv/data/x.csv /srv/data/away; systemctl stop fleetfed-broker")
    said = host.shell(upgrade(make_release(host, "good")))
    assert "x.csv: No such file" in said
    assert "not connected" in said
    assert running_release(host) == "good"
    host.shell("mv /srv/data/away /srv/data/x.csv; systemctl start fleetfed-broker; fleetfed join --only device")


def test_an_upgrade_keeps_its_settings_only_if_it_passes(host: LoneHost) -> None:
    program = make_release(host, "set")
    said = host.shell(f"! {upgrade(program)} --set device.data.label=absent")
    assert "rolled back" in said
    assert "absent" in said
    assert (running_release(host), "absent" in host.shell(f"cat {SETTINGS}")) == ("venv", False)
    host.shell(f"{upgrade(program)} --set device.data.encoding=cp850")
    assert (running_release(host), "cp850" in host.shell(f"cat {SETTINGS}")) == ("set", True)
    assert host.shell("find /var/lib/fleetfed -name 'next-*'") == ""
    host.shell(f"sed -i /cp850/d {SETTINGS}; fleetfed join --only device")


def test_the_sensor_process_runs_in_the_sandbox_at_a_lower_priority(host: LoneHost) -> None:
    settings = '[device.data.sensors]\nbroker.host = "localhost"\nchannels.flow.topic = "flow"\n'
    host.shell(f"cp {SETTINGS} /root/before.toml; cat > /root/topics.toml", stdin=settings)
    host.shell("systemd-run mosquitto -p 1883; fleetfed join --only device --settings /root/topics.toml")
    host.wait("journalctl -u fleetfed-device | grep 'connected to the sensors'")
    process = "$(dirname $(grep -las 'sensors[.]service' /proc/[0-9]*/cmdline))"
    assert host.shell(f"cut -d ' ' -f 19 {process}/stat").strip() == "10"
    host.shell(f"cat /root/before.toml > {SETTINGS}; fleetfed join --only device")


def test_a_device_gets_a_new_identity_from_software_that_its_account_cannot_read(host: LoneHost) -> None:
    host.shell(
        "install -d -m 700 /home/pi; python3 -m venv --without-pip /home/pi/own; cp -a /opt/venv/lib /home/pi/own"
    )
    invited = json.loads(host.shell("fleetfed invite device --id d-new --json"))["invitation"]
    join = f"/home/pi/own/bin/python -m fleetfed.cli join {invited} --replace --hardware other"
    assert host.shell(join) == "device d-new: connected"
