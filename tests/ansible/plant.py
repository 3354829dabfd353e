"""Two tiers on two networks, and an inventory of them: `Plant`.

The site north is on both networks. The site south is nested under it, runs its gateway in a container, and reaches only
north's machine. Docker's DNS serves each network's names.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, Final

from fleetfed_testing import containers

from tests.ansible.bed import DEBIAN, ROOT, SECRET, Hosts, Play, build_image, run

HUB, CLOUD, NORTH, SPARE = "hub", "cloud", "north", "north-2"
SOUTH, S1, S2, S3 = "south", "s1", "s2", "s3"
DEVICES: Final = (HUB, CLOUD, S1, S2, S3)
HUB_NAME: Final = "hub.test"
ADDRESSES: Final = {
    **{host: f"10.213.8.{number}" for number, host in enumerate((HUB, CLOUD, NORTH, SPARE), 10)},
    **{host: f"10.213.9.{number}" for number, host in enumerate((SOUTH, S1, S2, S3), 10)},
}
_ENGINE: Final = {"bridge": "none", "iptables": False, "ip-forward": False, "storage-driver": "overlay2"}
"""The engine inside a host creates no network. That host is not privileged, and its NET_ADMIN ends at its namespace."""


class Plant(Hosts):
    """A control node and eight hosts. To save two more, north's devices are on the hub's and the coordinator's."""

    name = "fleetfed-test-plant"
    outside: Final = f"{name}-outside"
    inside: Final = f"{name}-inside"

    def up(self) -> None:
        """Start bare hosts, and write the inventory."""
        self.down()
        run("sh", DEBIAN)
        for system in ("debian", "docker"):
            build_image(system, self.directory / "image")
        containers.build("gateway")
        run("docker", "network", "create", "--subnet", "10.213.8.0/24", self.outside)
        # Docker gives out the upper addresses, so that they do not collide with those of `ADDRESSES`.
        subnet = ("--subnet", "10.213.9.0/24", "--ip-range", "10.213.9.128/25", "--gateway", "10.213.9.1")
        run("docker", "network", "create", "--internal", *subnet, self.inside)
        for host in ADDRESSES:
            self._boot_bare(host)
        for host in ADDRESSES:
            self.wait(host, "systemctl is-active ssh")
        self._start_engine()
        self.serve_inside(NORTH)
        self.write_data(*DEVICES)
        self.write_inventory(self._first_inventory())

    def down(self) -> None:
        """Remove containers and networks."""
        run("docker", "rm", "-f", "-v", *(f"{self.name}-{host}" for host in ADDRESSES), check=False)
        run("docker", "network", "rm", self.outside, self.inside, check=False)

    def reimage(self, host: str) -> None:
        """Give a host a new, bare system."""
        run("docker", "rm", "-f", "-v", f"{self.name}-{host}")
        self._boot_bare(host)
        self.wait(host, "systemctl is-active ssh")

    def serve_inside(self, host: str) -> None:
        """Follow the guide: the host forwards the hub's port, and the inner network resolves the hub's name to it."""
        guide = (ROOT / "docs/how-to/sites.md").read_text().replace("hub.example.org", HUB_NAME)
        units = re.findall(r"```ini\n# (/etc/systemd/system/hub-forward\.\w+)\n(.*?)```", guide, re.DOTALL)
        for path, text in units:
            self.shell(host, f"cat > {path}", stdin=text)
        self.shell(host, "systemctl enable --now hub-forward.socket")
        aliases = (f"--alias={host}.test", f"--alias={HUB_NAME}")
        run("docker", "network", "connect", *aliases, self.inside, f"{self.name}-{host}")

    def cut_inside(self, host: str) -> None:
        """Pull the cable between a host and the inner network."""
        run("docker", "network", "disconnect", self.inside, f"{self.name}-{host}")

    def run(self, *command: str | Path, cwd: str = "") -> Play:
        """Run a program that can resolve the hub's name. Only that program sees the mount."""
        hosts = self.directory / "etc-hosts"
        hosts.write_text(f"{Path('/etc/hosts').read_text()}\n{ADDRESSES[HUB]} {HUB_NAME}\n")
        script = 'mount --no-mtab --bind "$0" /etc/hosts && exec "$@"'
        return super().run("unshare", "--mount", "--propagation=private", "sh", "-c", script, hosts, *command, cwd=cwd)

    def read_inventory(self) -> Any:
        """Return the groups."""
        return json.loads((self.directory / "hosts.json").read_text())

    def write_inventory(self, groups: Any) -> None:
        """Replace the groups."""
        (self.directory / "hosts.json").write_text(json.dumps(groups, indent=1))

    def _boot_bare(self, host: str) -> None:
        address = ADDRESSES[host]
        options = ["--ip", address, f"--network-alias={host}.test"]
        # These belong to the host's own network namespace. They bring up ::1, and reserve low ports as a machine does.
        options += ["--sysctl=net.ipv6.conf.lo.disable_ipv6=0", "--sysctl=net.ipv4.ip_unprivileged_port_start=1024"]
        if address.startswith("10.213.8."):
            options += ["--network", self.outside, f"--add-host={HUB_NAME}:{ADDRESSES[HUB]}"]
        else:
            options += ["--network", self.inside]
        if host == SOUTH:
            self.boot(host, "docker", "--cap-add=NET_ADMIN", *options)
        else:
            self.boot(host, "debian", *options)

    def _start_engine(self) -> None:
        self.shell(SOUTH, "mkdir -p /etc/docker; cat > /etc/docker/daemon.json", stdin=json.dumps(_ENGINE))
        self.shell(SOUTH, "systemctl enable --now docker")
        run("sh", "-c", f"docker save {containers.image('gateway')} | docker exec -i {self.name}-{SOUTH} docker load")

    def _first_inventory(self) -> dict[str, Any]:
        variables = {
            "ansible_user": "root",
            "ansible_ssh_private_key_file": str(self.directory / "ssh"),
            "ansible_python_interpreter": "/usr/bin/python3",
            "fleetfed_fleet": "plant",
            "fleetfed_policy": {"minimum_cohort": 2},
            # The brokers go by certificates, and ignore these.
            "fleetfed_broker_username": "plant",
            "fleetfed_broker_password": SECRET,
            "common_packages": self.packages("1.0.0"),
            "common_require_ntp": False,
            "hub_address": HUB_NAME,
            "coordinator_validation": str(self.directory / "validation.npz"),
            "coordinator_settings": {"rounds": {"quorum_fraction": 1.0, "training": {"epochs": 5}}},
            "coordinator_metrics": "[::1]:9464",
        }
        south = {
            "gateway_site": "south",
            "gateway_upstream": "north",
            "gateway_broker": "south.test",
            "gateway_image": containers.image("gateway"),
        }
        devices = {}
        for host in DEVICES:
            site = "north" if host in (HUB, CLOUD) else "south"
            devices[host] = {"device_site": site, "device_data": str(self.directory / f"{host}.npz")}
        return {
            "all": {"vars": variables, "hosts": {host: {"ansible_host": ADDRESSES[host]} for host in ADDRESSES}},
            "hubs": {"hosts": {HUB: {}}},
            "coordinators": {"hosts": {CLOUD: {}}},
            "gateways": {"hosts": {NORTH: {"gateway_site": "north", "gateway_broker": "north.test"}, SOUTH: south}},
            "devices": {"hosts": devices},
            "monitoring": {"hosts": {CLOUD: {"monitoring_address": "::1", "monitoring_node_listen": "[::1]:9100"}}},
        }
