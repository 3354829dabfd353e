"""A host of the package tests, with a user who has sudo and reaches the other hosts by SSH."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

from tests.ansible.bed import VOLUMES, run
from tests.packages.hosts import Host, image

_PREPARE: Final = """
useradd --create-home --shell /bin/bash --password '*' ada
echo 'ada ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/ada
cd /home/ada
mkdir .ssh
# All hosts have the same host key from their image, so it also serves as the user's key.
cp /etc/ssh/ssh_host_ed25519_key .ssh/id_ed25519
cp /etc/ssh/ssh_host_ed25519_key.pub .ssh/authorized_keys
echo 'StrictHostKeyChecking accept-new' > .ssh/config
chown -R ada: .
chmod 700 .
# The network has no mirror, and the image has what the packages depend on.
rm /etc/apt/sources.list
systemctl enable --now ssh mosquitto systemd-user-sessions
"""


class Machine(Host):
    """Debian 12 without FleetFed. Its Mosquitto on port 1883 is the plant's broker."""

    def boot(self, packages: Path) -> None:
        """Boot a new machine."""
        self.up(image("bookworm"), packages, *VOLUMES)
        self.shell(_PREPARE)

    def reboot(self) -> None:
        """Cut the power, and wait for the plant's broker."""
        self.cut_power()
        self.wait("systemctl is-active mosquitto")

    def type(self, script: str, *, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run commands as the user, who has just logged in."""
        user = ("--user=ada", "--workdir=/home/ada", "--env=USER=ada")
        return run("docker", "exec", "-i", *user, self.container, "bash", "-ec", script, stdin=stdin, check=check)
