"""Four hosts with systemd in containers, and an inventory of them: `Bed`."""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import subprocess
import sys
import venv
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fleetfed_testing.waiting import PATIENCE

from deploy.packages.build import build_hub
from tests.packages.builds import ARCHITECTURE, SOURCES, code_package, library_package

ROOT: Final = Path(__file__).parents[2]
HERE: Final = Path(__file__).parent
NAME: Final = "fleetfed-test-hosts"
HUB, CLOUD, FIRST, SECOND = HOSTS = ("hub", "cloud", "d-1", "d-2")
ADDRESSES: Final = {host: f"10.213.7.{number}" for number, host in enumerate(HOSTS, 10)}
SECRET: Final = 'hunter2 "a" \\ $b'
_SYSTEMS: Final = {
    "ubuntu": ("ubuntu:24.04", ""),
    "debian": ("debian:bookworm-slim", "python3-venv"),
    "docker": (f"{NAME}/debian", "docker.io"),
}
"""The base and the packages of each image."""
DEBIAN: Final = ROOT / "tests" / "containers" / "standins" / "debian.sh"
_CA: Final = Path("/etc/ssl/certs/ca-certificates.crt")
SYSTEMD_FLAGS: Final = (
    # SYS_PTRACE, which a real machine's systemd has: it could not see itself behind ProtectProc with PrivateUsers.
    *("--cap-add", "SYS_ADMIN", "--cap-add", "SYS_PTRACE"),
    *("--security-opt", "seccomp=unconfined", "--security-opt", "apparmor=unconfined"),
    *("--tmpfs", "/run", "--tmpfs", "/run/lock", "--tmpfs", "/tmp"),
    # Never mount the machine's own /sys/fs/cgroup: systemd would make it read-only for the whole machine.
    *("--cgroupns=private", "-e", "container=docker"),
)
BOOT_COMMAND: Final = (
    "sh",
    "-ec",
    "awk '$3 ~ /^cgroup/ {print $2}' /proc/mounts | xargs -n 1 mount -o remount,bind,rw; exec /sbin/init",
)
"""Starts systemd, which must write to the container's own cgroups. The engine mounts them read-only."""
# On the machine's own file system: fuse-overlayfs, which some engines have, knows no set-group-id directories.
VOLUMES: Final = ("-v", "/var/lib", "-v", "/opt", "-v", "/home")
_FLAGS: Final = (*SYSTEMD_FLAGS, *VOLUMES)


def environment() -> Path:
    """A virtual environment with Ansible, made once; its ``bin``."""
    directory = Path(os.environ.get("FLEETFED_ANSIBLE_VENV", "/tmp/ansible-venv"))
    directory.mkdir(parents=True, exist_ok=True)
    # Tests in other processes must not use a half-installed environment.
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "bin" / "pip").exists():
            venv.create(directory, with_pip=True)
        wanted, installed = HERE / "requirements.txt", directory / "requirements.txt"
        if not installed.exists() or installed.read_text() != wanted.read_text():
            run(directory / "bin" / "pip", "install", "--quiet", "-r", wanted)
            installed.write_text(wanted.read_text())
    return directory / "bin"


@dataclass
class Play:
    """The result of a playbook."""

    returncode: int
    output: str

    def succeeded(self) -> Play:
        assert self.returncode == 0, self.output[-5000:]
        return self

    @property
    def changed(self) -> list[str]:
        """The output of the tasks that changed something."""
        return [task for task in self.output.split("\nTASK ") if "\nchanged: " in task]


class ControlNode:
    """The collection as a user has it, built and installed in ``directory``, which is also the home directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._environ = os.environ | {
            "HOME": str(directory),
            "XDG_CONFIG_HOME": str(directory / ".config"),
            "ANSIBLE_HOST_KEY_CHECKING": "False",
            "ANSIBLE_SSH_CONTROL_PATH_DIR": "/tmp/fleetfed-ssh",
            "ANSIBLE_TIMEOUT": "60",
            "ANSIBLE_INJECT_FACT_VARS": "false",
            "ANSIBLE_NOCOLOR": "1",
            "ANSIBLE_PIPELINING": "True",
            "LC_ALL": "C.UTF-8",
            "PATH": f"{environment()}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        directory.mkdir(exist_ok=True)
        self.run("ansible-galaxy", "collection", "install", ROOT / "ansible", "--force", "--offline").succeeded()

    def run(self, *command: str | Path, cwd: str = "") -> Play:
        """Run a program. Its output also goes to ``last.log``."""
        with (self.directory / "last.log").open("w+") as log:
            code = subprocess.call(
                command, env=self._environ, cwd=self.directory / cwd, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
            log.seek(0)
            return Play(code, log.read())

    def play(self, name: str, *arguments: str, **variables: Any) -> Play:
        """Run a file, or a playbook of the collection, on ``hosts.json``."""
        name = name if "." in name else f"fleetfed.fleet.{name}"
        return self.run("ansible-playbook", name, "-i", "hosts.json", *arguments, "-e", json.dumps(variables))

    def fleetfed(self, *arguments: str) -> Any:
        """Run a command as the operator; return its JSON."""
        output = self.run("fleetfed", *arguments, "--json").succeeded().output
        return json.loads(output[output.index("{") :])


class Hosts(ControlNode):
    """A control node, and hosts whose containers' names start with ``name``."""

    name = NAME

    def boot(self, host: str, system: str, *options: str) -> None:
        """Start a bare host that accepts the key ``ssh``. The options are those of `docker run`."""
        key = self.directory / "ssh"
        if not key.exists():
            run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
        names = ("--name", f"{self.name}-{host}", "--hostname", host)
        run("docker", "run", "-d", *names, *options, *_FLAGS, f"{NAME}/{system}", *BOOT_COMMAND)
        self.shell(host, "cat > /root/.ssh/authorized_keys", stdin=key.with_suffix(".pub").read_text())

    def write_data(self, *devices: str) -> None:
        """Write ``validation.npz``, and ``HOST.npz`` for each device."""
        from fleetfed.sdk.data import datasets

        partition = datasets.load("digits", datasets.PartitionConfig(devices=len(devices), scheme="iid"))
        partition.validation.save(self.directory / "validation.npz")
        for name, part in zip(devices, partition.devices, strict=True):
            part.save(self.directory / f"{name}.npz")

    def power(self, action: str, *hosts: str) -> None:
        """``kill``, ``stop``, ``start`` or ``restart`` hosts."""
        run("docker", action, *(f"{self.name}-{host}" for host in hosts))
        for host in hosts if action in ("start", "restart") else ():
            self.wait(host, "systemctl is-active ssh")

    def clone(self, source: str, target: str, paths: str) -> None:
        """Copy files from one host to another, with their owners."""
        pack = f"docker exec {self.name}-{source} sh -c 'tar c {paths}'"
        run("sh", "-c", f"{pack} | docker exec -i {self.name}-{target} tar x --numeric-owner -C /")

    def put(self, host: str, file: Path, target: str) -> None:
        """Copy a file to a host."""
        run("sh", "-c", f"docker exec -i {self.name}-{host} install -D -m 644 /dev/stdin {target} < {file}")

    def packages(self, version: str, fault: str = "") -> str:
        """Return a directory like that of `make packages`, with another version and one of `FAULTS`."""
        directory = self.directory / "packages" / version
        shutil.rmtree(directory, ignore_errors=True)
        out = directory / ARCHITECTURE
        code_package(version, out, fault)
        build_hub(out)
        for name in ("runtime", "server"):
            shutil.copy(library_package(name), out)
        return str(directory)

    def shell(self, host: str, command: str, *, stdin: str = "", check: bool = True) -> str:
        """Run a shell command as root on a host; return its output."""
        done = run("docker", "exec", "-i", f"{self.name}-{host}", "sh", "-ec", command, stdin=stdin, check=check)
        return done.stdout.strip()

    def wait(self, host: str, command: str) -> None:
        """Repeat a shell command until it succeeds."""
        run(
            "docker",
            "exec",
            f"{self.name}-{host}",
            "timeout",
            PATIENCE,
            "sh",
            "-c",
            f"until {command}; do sleep 1; done",
        )


class Bed(Hosts):
    """Four hosts. The hub runs Ubuntu, and the others Debian."""

    def up(self) -> None:
        """Start bare hosts, and write the inventory."""
        self.down()
        self._images()
        run("docker", "network", "create", "--subnet", "10.213.7.0/24", NAME)
        for host in HOSTS:
            self.boot(host, "ubuntu" if host == HUB else "debian", "--network", NAME, "--ip", ADDRESSES[host])
        for host in HOSTS:
            self.wait(host, "systemctl is-active ssh")
        self.write_data(HUB, FIRST, SECOND)
        self._inventory()

    def down(self) -> None:
        """Remove containers and network."""
        run("docker", "rm", "-f", "-v", *(f"{NAME}-{host}" for host in HOSTS), check=False)
        run("docker", "network", "rm", NAME, check=False)

    def _images(self) -> None:
        run("sh", DEBIAN)
        run("sh", HERE / "ubuntu.sh")
        for system in ("ubuntu", "debian"):
            build_image(system, self.directory / "image")

    def _inventory(self) -> None:
        variables = {
            "ansible_user": "root",
            "ansible_ssh_private_key_file": str(self.directory / "ssh"),
            "ansible_python_interpreter": "/usr/bin/python3",
            "fleetfed_fleet": "bed",
            "fleetfed_policy": {"minimum_cohort": 2},
            "fleetfed_broker_topic_prefix": "lab",
            # The broker goes by certificates, and ignores these.
            "fleetfed_broker_username": "bed",
            "fleetfed_broker_password": SECRET,
            "common_packages": self.packages("1.0.0"),
            "common_soak_seconds": 2,
            # A container has its machine's clock and cannot set it.
            "common_require_ntp": False,
            "coordinator_validation": str(self.directory / "validation.npz"),
            "coordinator_environment": {"PGPASSWORD": SECRET},
            "coordinator_settings": {"validation": {"scale": 0.0625}, "rounds": {"quorum_fraction": 1.0}},
            "coordinator_metrics": "0.0.0.0:9464",
            "gateway_metrics": "0.0.0.0:9465",
            "hub_metrics": "0.0.0.0:9467",
            "device_site": "north",
            "device_data": str(self.directory / "{{ inventory_hostname }}.npz"),
            "device_settings": {"data": {"scale": 0.0625}},
        }
        application = {"device_readers": ["vision"], "device_application": "vision.service"}
        groups = {
            "all": {"vars": variables, "hosts": {host: {"ansible_host": ADDRESSES[host]} for host in HOSTS}},
            "hubs": {"hosts": {HUB: {}}},
            "coordinators": {"hosts": {CLOUD: {}}},
            "gateways": {"hosts": {HUB: {"gateway_site": "north"}}},
            "devices": {"hosts": {FIRST: application, SECOND: {}, HUB: {}}},
            "monitoring": {"hosts": {CLOUD: {}}},
        }
        (self.directory / "hosts.json").write_text(json.dumps(groups, indent=1))


class LoneHost:
    """One Debian host with systemd, and FleetFed in ``/opt/venv``. It needs no Ansible."""

    name: Final = f"{NAME}-lone"

    def up(self, directory: Path) -> None:
        """Start the host, and install this source tree."""
        self.down()
        run("sh", DEBIAN)
        build_image("debian", directory / "image")
        run("docker", "run", "-d", "--name", self.name, *_FLAGS, f"{NAME}/debian", *BOOT_COMMAND)
        # Booting empties /tmp, which pip uses.
        self.wait("systemctl is-active ssh")
        constraints = "deploy/requirements/constraints.txt"
        files = " ".join((*SOURCES, constraints))
        self.shell("mkdir /opt/source")
        pack = f"tar c -C {ROOT} --exclude __pycache__ {files}"
        run("sh", "-c", f"{pack} | docker exec -i {self.name} tar x -C /opt/source")
        self.shell(
            f"python3 -m venv /opt/venv; cd /opt/source; /opt/venv/bin/pip install -q -c {constraints} "
            "'.[coordinator,gateway,device]'; ln -s /opt/venv/bin/fleetfed /usr/local/bin"
        )

    def down(self) -> None:
        """Remove the container."""
        run("docker", "rm", "-f", "-v", self.name, check=False)

    def shell(self, command: str, *, stdin: str = "", user: str = "root") -> str:
        """Run a shell command; return its output."""
        return run("docker", "exec", "-i", "-u", user, self.name, "sh", "-ec", command, stdin=stdin).stdout.strip()

    def wait(self, command: str) -> None:
        """Repeat a shell command until it succeeds."""
        self.shell(f"timeout {PATIENCE} sh", stdin=f"until {command}; do sleep 1; done")


def build_image(system: str, context: Path) -> None:
    """Build the image of a bare host. Its base must exist."""
    base, packages = _SYSTEMS[system]
    context.mkdir(exist_ok=True)
    shutil.copy(HERE / "Dockerfile.host", context / "Dockerfile")
    shutil.copy(_CA, context / _CA.name)
    arguments = ("--build-arg", f"BASE={base}", "--build-arg", f"PACKAGES={packages}")
    run("docker", "build", "-q", *arguments, "-t", f"{NAME}/{system}", context)


def run(*command: Any, check: bool = True, stdin: str = "") -> subprocess.CompletedProcess[str]:
    done = subprocess.run([str(each) for each in command], input=stdin, text=True, capture_output=True)
    if check and done.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))}: exit {done.returncode}\n{done.stdout}{done.stderr}")
    return done
