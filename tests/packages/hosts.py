"""Containers with systemd that see the packages in ``/packages``, and reach nothing but each other."""

from __future__ import annotations

import hashlib
import tempfile
from pathlib import Path
from typing import Final

from fleetfed_testing.waiting import PATIENCE

from tests.ansible.bed import BOOT_COMMAND, SYSTEMD_FLAGS, run

NETWORK: Final = "fleetfed-test-packages"
_PACKAGES: Final = {
    "bullseye": "mender-client,mender-artifact",
    "bookworm": "mosquitto,mosquitto-clients,sudo,openssh-server,unattended-upgrades,apt-utils,gnupg,ca-certificates",
}


def image(suite: str) -> str:
    """Return the image of Debian 11 without Python (``bullseye``) or of Debian 12 (``bookworm``)."""
    # An image from an earlier run may lack a package.
    name = f"{NETWORK}/{suite}:{hashlib.sha256(_PACKAGES[suite].encode()).hexdigest()[:8]}"
    if run("docker", "image", "inspect", name, check=False).returncode:
        with tempfile.TemporaryDirectory() as directory:
            archive = Path(directory, "root.tar")
            include = f"--include=systemd,systemd-sysv,dbus,{_PACKAGES[suite]}"
            idle = '--customize-hook=rm -f "$1"/etc/systemd/system/*.wants/*'
            run("mmdebstrap", "--variant=minbase", include, idle, suite, archive, "http://deb.debian.org/debian")
            run("docker", "import", archive, name)
    return name


class Host:
    """One container."""

    def __init__(self, name: str, network: str = NETWORK) -> None:
        self.name = name
        self.network = network
        self.container = f"{network}-{name}"

    def up(self, image: str, packages: Path, *options: str) -> None:
        """Boot a new container."""
        self.down()
        names = (f"--name={self.container}", f"--hostname={self.name}", f"--network-alias={self.name}")
        attached = (f"--network={self.network}", f"--volume={packages}:/packages:ro")
        run("docker", "run", "--detach", *names, *attached, *SYSTEMD_FLAGS, *options, image, *BOOT_COMMAND)
        self.wait("systemctl is-active multi-user.target")

    def down(self) -> None:
        """Remove the container."""
        run("docker", "rm", "--force", "--volumes", self.container, check=False)

    def cut_power(self) -> None:
        """Kill every process, and boot again. Unlike in a real power cut, unsynced writes survive."""
        run("docker", "kill", self.container)
        run("docker", "start", self.container)

    def shell(self, command: str, *, stdin: str = "") -> str:
        """Run a shell command as root; return its output."""
        short = "--env=FLEETFED_UPGRADE_SOAK=1"
        return run("docker", "exec", "-i", short, self.container, "sh", "-ec", command, stdin=stdin).stdout.strip()

    def wait(self, command: str) -> None:
        """Repeat a shell command until it succeeds."""
        self.shell(f"timeout {PATIENCE} sh", stdin=f"until {command}; do sleep 1; done")

    def process(self, service: str = "device") -> str:
        """Wait until a service is connected; return its process ID."""
        self.wait(f"systemctl is-active fleetfed-{service}")
        return self.shell(f"systemctl show --property=MainPID --value fleetfed-{service}")

    def running_version(self, service: str = "device") -> str:
        """Wait until a service is connected; return the version of the release that it runs from."""
        command = self.shell(f"cat /proc/{self.process(service)}/cmdline")
        return command.removeprefix("/opt/fleetfed/releases/").partition("-")[0]
