"""Mosquitto's start and its cost per message, with an exact access list and with patterns.

    python -m bench.capacity.access_list [--devices 50000] [--sites 1 50] [--limit 60]

``exact`` has a block per device (``broker render --exact``), ``default`` is what ``broker render`` writes, and ``open``
lists no device. ``one line`` is a lower bound, not a usable list: each device has only the line for its site's
broadcasts. ``own broker`` is the default list of one of the sites. Needs Linux, for Mosquitto's processor time.
"""

from __future__ import annotations

import argparse
import getpass
import socket
import subprocess
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.inventory import BrokerMember, Inventory
from fleetfed.broker.mosquitto import find_mosquitto, probe_version, render_config
from fleetfed.broker.render import render_acl
from fleetfed.shared.wire.topics import CLOUD_SITE, MemberKind

HOST = "127.0.0.1"
MESSAGES = 50_000


def lists(devices: int, sites: int) -> tuple[dict[str, str], str]:
    """Return the access lists by name, and the site whose patterns come last; the device ``d-0`` belongs to it."""
    names = sorted((f"s{number}" for number in range(sites)), reverse=True)
    gateways = {f"g-{site}": BrokerMember(MemberKind.GATEWAY, CLOUD_SITE) for site in names}
    members = {f"d-{number}": BrokerMember(MemberKind.DEVICE, names[number % sites]) for number in range(devices)}
    nodes = {CLOUD_SITE: "coordinator"} | {site: f"g-{site}" for site in names}
    fleet = Inventory(fleet="bench", sites=nodes, operators=("operator",), members=gateways | members)
    found = {
        "exact": render_acl(fleet, exact=True),
        "default": render_acl(fleet),
        "open": render_acl(replace(fleet, members=gateways)),
    }
    if sites > 1:
        lines = (f"user {name}\ntopic read {fleet.root(each.site)}/b/#\n" for name, each in members.items())
        found["one line"] = "".join(lines)
        own = {name: each for name, each in members.items() if each.site == names[0]}
        others = tuple(members.keys() - own.keys())
        found["own broker"] = render_acl(
            Inventory(fleet="bench", sites={names[0]: nodes[names[0]]}, members=own, denied=others)
        )
    return found, names[0]


def processor_seconds(pid: int) -> float:
    """Return the time that a process has run."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


def measure(acl: str, site: str, directory: Path, limit: float) -> str:
    """Return the columns for one list: seconds until Mosquitto listens, and its processor time."""
    with socket.create_server((HOST, 0)) as unused:
        port = unused.getsockname()[1]
    (directory / "acl").write_text(acl)
    config = BrokerConfig(port=port, acl_file=directory / "acl")
    (directory / "conf").write_text(render_config(config, version=probe_version(), user=getpass.getuser()))
    began = time.monotonic()
    with subprocess.Popen([str(find_mosquitto()), "-c", directory / "conf"], stderr=subprocess.DEVNULL) as process:
        try:
            while not listens(port):
                if process.poll() is not None:
                    raise SystemExit(f"mosquitto exited with status {process.returncode}")
                if time.monotonic() - began > limit:
                    return f"{f'> {limit:.0f}':>8} {f'> {processor_seconds(process.pid):.0f}':>12}"
                time.sleep(0.005)
            ready, loading = time.monotonic() - began, processor_seconds(process.pid)
            publish(port, f"ff1/bench/{site}/d/d-0/up/update")
            each = (processor_seconds(process.pid) - loading) / MESSAGES
            return f"{ready:8.2f} {loading:12.2f} {each * 1e6:15.1f}"
        finally:
            process.kill()


def publish(port: int, topic: str) -> None:
    """Publish `MESSAGES` small messages as the device ``d-0``, and wait until the broker has handled them."""
    client = Client(CallbackAPIVersion.VERSION2, "d-0")
    client.username_pw_set("d-0")
    client.connect(HOST, port)
    for _ in range(MESSAGES):
        client.publish(topic, b"x")
    last = client.publish(topic, b"x", qos=1)
    while not last.is_published():
        client.loop()
    client.disconnect()


def listens(port: int) -> bool:
    """Return whether the port accepts connections; Mosquitto opens it after it has loaded the list."""
    with socket.socket() as attempt:
        return attempt.connect_ex((HOST, port)) == 0


def main() -> None:
    """Print one row for each number of sites and each list."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, default=50_000)
    parser.add_argument("--sites", type=int, nargs="+", default=[1, 50])
    parser.add_argument("--limit", type=float, default=60.0, help="seconds to wait for a start")
    options = parser.parse_args()
    print(f"Mosquitto {'.'.join(map(str, probe_version()))}, {options.devices:,} devices")
    print("sites list          lines  start s  processor s  µs per message")
    with tempfile.TemporaryDirectory() as directory:
        for sites in options.sites:
            found, site = lists(options.devices, sites)
            for name, acl in found.items():
                columns = measure(acl, site, Path(directory), options.limit)
                print(f"{sites:5} {name:10} {len(acl.splitlines()):8,} {columns}", flush=True)


if __name__ == "__main__":
    main()
