"""What a reconnect costs a device that has the current model, with MQTT 5 and 3.1.1.

    python -m bench.traffic.reconnect_bytes [--baseline COMMIT]

A fleet of real processes runs three secure rounds. One of its devices then runs behind a proxy, with today's code and
with the baseline's. The proxy cuts the connection, and counts the TCP stream until it is quiet again. That includes the
TLS handshake. The default baseline is the last commit whose sessions read the retained messages before their presence.
Needs Mosquitto and the clone's history. Exit status 1: a reconnect costs over a fifth more, or asks for a chunk.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fleetfed_testing.releases import check_out
from fleetfed_testing.waiting import wait_until

from bench import ROOT
from bench.support.counting_proxy import CountingProxy
from bench.support.local_run import LocalRun, lay_out
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.local import layout, topology
from fleetfed.sdk.local.fleet import FleetProcesses, stop_on_exit
from fleetfed.shared import config, toml_text
from fleetfed.shared.mqtt.config import Protocol
from fleetfed.shared.trust.policy import Policy

MAX_RATIO: Final = 1.2
BASELINE: Final = "27eb084d"
DEVICE: Final = "d-01"
"""The device whose traffic `link_recorder` logs."""
ROUNDS: Final = 3
RECONNECTS: Final = 3
QUIET_SECONDS: Final = 4.0
RUN_DEVICE: Final = """
import runpy
from fleetfed.shared.mqtt.reconnect import VersionChoice
VersionChoice.version5 = lambda _: {version5}
runpy.run_module("fleetfed.device", run_name="__main__")
"""
"""No setting chooses MQTT 3.1.1. A device falls back to it if its broker lacks MQTT 5."""


@dataclass(frozen=True)
class Cost:
    """The median bytes of a reconnect in each direction, and whether any reconnect named a chunk's topic."""

    up: int
    down: int
    has_chunks: bool


def wait_until_quiet(proxy: CountingProxy, connections: int) -> None:
    """Return once the proxy has had so many connections, and nothing has passed it for `QUIET_SECONDS`."""
    wait_until(lambda: proxy.connections >= connections)
    began = time.monotonic()
    wait_until(lambda: time.monotonic() - max([began, *proxy.times[-1:]]) > QUIET_SECONDS)
    if proxy.connections != connections:
        raise SystemExit("the device lost a connection unexpectedly. Repeat the benchmark on an idle machine")


def measure(fleet: FleetProcesses, port: int, protocol: Protocol, code: Mapping[str, str]) -> Cost:
    """Run the device on an empty disk until it has the model, and measure its reconnects.

    Args:
        fleet: the fleet, whose own process of this device has stopped.
        port: the broker's port.
        protocol: the device's version of MQTT.
        code: the environment variables that select another commit's code; empty for today's.
    """
    proxy = CountingProxy(port)
    path = fleet.directory.config(DEVICE)
    settings = config.read(path)
    settings["broker"]["port"] = proxy.port
    # Telemetry follows a connect after a delay, and is not part of it.
    settings["run"] = {"telemetry": False}
    path.write_text(toml_text.dumps(settings))
    shutil.rmtree(path.with_name("state"))
    log = path.with_name("link.jsonl")
    paths = filter(None, [code.get("PYTHONPATH"), str(ROOT / "bench/support/link_recorder")])
    environment = {**os.environ, **code, "PYTHONPATH": os.pathsep.join(paths), "LINK_LOG": str(log)}
    costs = []
    program = RUN_DEVICE.format(version5=protocol is Protocol.V5)
    command = [sys.executable, "-c", program, "run", "--config", str(path), "--log-level", "error"]
    with subprocess.Popen(command, env=environment) as process:
        try:
            wait_until(lambda: fleet.directory.status(DEVICE).get("model_version") == ROUNDS + 1)
            wait_until_quiet(proxy, 1)
            assert names_chunk(log), "the first download was not recorded"
            log.write_text("")
            for number in range(RECONNECTS):
                up, down, _ = proxy.counts()
                proxy.cut()
                wait_until_quiet(proxy, number + 2)
                costs.append((proxy.up - up, proxy.down - down))
        finally:
            process.terminate()
    up, down = map(statistics.median_low, zip(*costs, strict=True))
    return Cost(up, down, names_chunk(log))


def names_chunk(log: Path) -> bool:
    """Return whether the recorded traffic subscribes to a chunk of a model or a patch, or contains one."""
    return b"/b/blob/" in b"".join(bytes.fromhex(json.loads(line)[1]) for line in log.read_text().splitlines())


async def compare(root: Path, baseline: Mapping[str, str]) -> dict[Protocol, tuple[Cost, Cost]]:
    """Return the costs of the baseline and of today's code."""
    directory = layout.FleetDirectory(root)
    directory.prepare()
    fleet = FleetProcesses(directory, topology.build_topology(devices=2, gateways=1, tiers=1), broker="mosquitto")
    costs = {}
    try:
        async with stop_on_exit(fleet):
            port = await lay_out(LocalRun(devices=2, rounds={"rounds": ROUNDS}, policy=Policy(minimum_cohort=2)), fleet)
            await fleet.start_roles()
            async with ControlClient(fleet.operator(layout.WATCHER_ID, port)) as client:
                async for status in client.watch():
                    if status.state == "paused":
                        raise SystemExit(f"the rounds stopped: {status.waiting_for}")
                    if status.state == "finished":
                        break
            await fleet.supervisor.stop([DEVICE])
            for protocol in (Protocol.V5, Protocol.V311):
                before = await asyncio.to_thread(measure, fleet, port, protocol, baseline)
                costs[protocol] = before, await asyncio.to_thread(measure, fleet, port, protocol, {})
    finally:
        directory.release()
    return costs


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", default=BASELINE, metavar="COMMIT")
    commit = parser.parse_args().baseline
    with tempfile.TemporaryDirectory() as directory:
        baseline = check_out(commit, Path(directory, "baseline"))
        costs = asyncio.run(compare(Path(directory, "fleet"), baseline))
    print(f"Bytes per reconnect, median of {RECONNECTS}; the limit of the ratio is {MAX_RATIO}")
    print(f"{'MQTT':7}{'code':10}{'up':>7}{'down':>7}{'total':>7}{'ratio':>7}  chunks")
    is_met = True
    for protocol, (before, after) in costs.items():
        for name, cost in ((commit[:8], before), ("today", after)):
            ratio = (cost.up + cost.down) / (before.up + before.down)
            sizes = f"{cost.up:7,}{cost.down:7,}{cost.up + cost.down:7,}"
            print(f"{protocol:7}{name:10}{sizes}{ratio:7.2f}  {'yes' if cost.has_chunks else 'none'}")
            is_met = is_met and ratio <= MAX_RATIO and not after.has_chunks
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
