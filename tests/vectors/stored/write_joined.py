"""What `fleetfed init` and `fleetfed join` install for a fleet of pumps, after it has trained on labeled readings.

The offline keys are encrypted. One pump was moved to another site, one is revoked, and one is locked out.
"""

from __future__ import annotations

import json
import time
from contextlib import closing

from fleetfed_testing import pumps
from fleetfed_testing.brokers import free_port
from paho.mqtt import publish, subscribe

from fleetfed.shared.data.readings.store import ReadingStore, list_machines, read_recording
from tests.vectors.stored.contents import UNITS
from tests.vectors.stored.processes import Processes, read_json

MOVED = "d-pump-2"
ACTIVE = ("d-pump-1", MOVED)
REVOKED = "d-pump-3"
LOCKED_OUT = "d-pump-4"
SERVERS = ("hub", "cloud", "south")
STATES = [f"{name}/device/state" for name in ACTIVE]
_DEVICE_SETTINGS = """
[device.data.sensors]
broker = {{ host = "127.0.0.1", port = {port} }}
channels.flow = {{ topic = "plant/{name}", time = "time", unit = "l/min" }}
channels.current = {{ topic = "plant/{name}", time = "time", unit = "A" }}

[device.tasks.alarms]
"""


def start_plant(fleet):
    """Start the broker of the pumps' sensors."""
    fleet.start("plant", "cli broker run --config plant.toml")
    fleet.wait("the plant's broker", lambda: "listening on" in fleet.log("plant"))


def _install_servers(fleet, ports):
    for kind in ("detector", "classifier"):
        pumps.describe(fleet.directory, kind).rename(fleet.directory / f"{kind}.toml")
    fleet.run(
        "init acme --hub 127.0.0.1 --model classifier.toml --site north --minimum-cohort 2 --passphrase --dir . "
        f"--port {ports['hub']} --broker-port {ports['broker']}"
    )
    fleet.run("join hub.invitation --dir hub --set enroller.host=127.0.0.1 --set broker.host=127.0.0.1")
    fleet.run("join coordinator.invitation --dir cloud --set coordinator.rounds.start_when=2")
    fleet.start_joined("hub", "cloud")
    fleet.ask("round status")
    fleet.run("invite gateway --site south --out south.invitation")
    fleet.run("join south.invitation --dir south")
    fleet.start_joined("south")
    fleet.run("invite operator alice --out alice.invitation")
    fleet.run("join alice.invitation --dir alice")
    fleet.run("model build detector.toml --out built")
    fleet.run("keys policy allow-model built/detector.tflite")
    fleet.run("keys publish")
    fleet.ask("task add alarms --model built/detector.tflite")


def _install_devices(fleet, port):
    settings = fleet.directory / "settings.toml"
    for name in (*ACTIVE, REVOKED, LOCKED_OUT):
        site = "south" if name == MOVED else "north"
        invitation = json.loads(fleet.run(f"invite device --id {name} --site {site} --json"))["invitation"]
        settings.write_text(_DEVICE_SETTINGS.format(name=name, port=port))
        fleet.run(f"join {invitation} --dir {name} --settings settings.toml --hardware board-{name[-1]}")
    settings.unlink()
    fleet.start_joined(*ACTIVE)


def _is_online(sender, port):
    return json.loads(subscribe.simple(f"fleetfed/{sender}/status", hostname="127.0.0.1", port=port).payload)["online"]


def _send_readings(fleet, name, port):
    """Send a history of 1,200 seconds, with two labeled faults."""
    start = int(time.time()) - 1200
    values = pumps.rows(1200, seed=ACTIVE.index(name))
    stretches = [(0, 100, "normal"), (100, 250, "worn"), (250, 900, "normal"), (900, 1100, "worn")]
    for since, before, label in stretches:
        values[since:before, 0] *= 0.8 if label == "worn" else 1
    batch = [{"time": start + n, "flow": a, "current": b} for n, (a, b) in enumerate(values.tolist())]
    messages = [(f"plant/{name}", json.dumps({"metrics": batch[n : n + 300]}), 1) for n in range(0, 1200, 300)]
    for since, before, label in stretches:
        content = {"label": label, "since": start + since, "before": start + before}
        messages.append((f"fleetfed/{name}/label", json.dumps(content), 1))
    fleet.wait("the sensor processes", lambda: _is_online(name, port) and _is_online(f"{name}.alarms", port))
    publish.multiple(messages, hostname="127.0.0.1", port=port)


def _has_labels(path):
    recordings = [read_recording(path, machine, UNITS) for machine in list_machines(path)]
    return sum(stretch.label in ("normal", "worn") for each in recordings for stretch in each.stretches) == 4


def _expire_first_fault(path):
    """Let the oldest readings expire, so that the store keeps them only for their label."""
    now = time.time()
    with closing(ReadingStore(path, UNITS, max_bytes=1 << 26)) as store:
        store.period = 1
        (machine,) = store.machines()
        first = min(stretch.since for stretch in read_recording(path, machine, UNITS).stretches)
        store.erase_expired(store.read_clock(now).after(now), now - first - 300, now, keeps_faults=True)


def write(directory):
    ports = {name: free_port() for name in ("hub", "broker", "plant")}
    (directory / "passphrase").write_text("a passphrase of no real fleet\n")
    (directory / "plant.toml").write_text(f'host = "127.0.0.1"\nport = {ports["plant"]}\n')
    with Processes(directory) as fleet:
        start_plant(fleet)
        _install_servers(fleet, ports)
        _install_devices(fleet, ports["plant"])
        for name in ACTIVE:
            _send_readings(fleet, name, ports["plant"])
        stores = [directory / state / task / "readings.db" for state in STATES for task in ("", "tasks/alarms")]
        fleet.wait("the labels", lambda: all(map(_has_labels, stores)))
        fleet.run(f"move {MOVED} --site north")
        fleet.wait("the move", lambda: read_json(directory / STATES[1] / "status.json").get("site") == "north")
        fleet.run(f"revoke {REVOKED}")
        fleet.run(f"revoke {LOCKED_OUT}", cwd="alice")
        fleet.release(fleet.train(2)[-1]["version"], STATES)
    _expire_first_fault(stores[0])
    for path in directory.glob("*.invitation"):
        path.unlink()
    return {"ports": ports}
