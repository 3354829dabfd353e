"""Run the job on FleetFed's broker, coordinator, gateway and devices."""

from __future__ import annotations

import asyncio
import compileall
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

import fleetfed
from bench.support.comparison.job import CARD, LEARNING_RATE, MOMENTUM, ONE_THREAD, Job
from bench.support.comparison.meter import Result, measure
from bench.support.counting_proxy import CountingProxy
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.local import layout, topology
from fleetfed.sdk.local.fleet import FleetProcesses, stop_on_exit
from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID, FleetDirectory, Settings
from fleetfed.sdk.local.report import summarize_round
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.replies import history_of
from fleetfed.shared.model.table import read_weights


async def run(job: Job, device_environment: Path) -> Result:
    """Run the job, and measure its first device. The servers run in the development environment."""
    _compile_servers()
    tree = topology.build_topology(devices=job.devices, gateways=1, tiers=1)
    gateway = tree.gateways[0].id
    measured = tree.devices[0].id
    directory = FleetDirectory(job.directory / "fleetfed")
    directory.path.mkdir()
    fleet = FleetProcesses(directory, tree, broker="embedded")
    async with stop_on_exit(fleet):
        port = await fleet.start_broker(layout.make_keys(directory, tree, now=unix_ms()))
        layout.write_roles(directory, tree, _settings(job, tree), port=port)
        link = CountingProxy(port)
        config = directory.config(measured)
        config.write_text(config.read_text().replace(f"port = {port}", f"port = {link.port}"))
        await fleet.start_role(COORDINATOR_ID)
        await fleet.start_role(gateway)
        for place in tree.devices:
            command = [f"{device_environment}/bin/fleetfed-device", "run", f"--config={directory.config(place.id)}"]
            await fleet.supervisor.start(place.id, command, environment=ONE_THREAD)
        return await measure(
            _train(job, fleet, port),
            link=link,
            device=fleet.supervisor.pid(measured),
            servers=[fleet.supervisor.pid(name) for name in (BROKER_ID, COORDINATOR_ID, gateway)],
        )


def _compile_servers() -> None:
    """Cache the bytecode, which an editable installation lacks."""
    for package in Path(fleetfed.__file__).parent.glob("*/__init__.py"):
        compileall.compile_dir(package.parent, quiet=1)


def _settings(job: Job, tree: topology.Topology) -> Settings:
    return Settings(
        model=job.model_file,
        validation=None,
        data={place.id: {"path": str(job.data_file(i))} for i, place in enumerate(tree.devices)},
        rounds={
            "rounds": job.rounds,
            "optimizer": "sgd",
            "learning_rate": LEARNING_RATE,
            "momentum": MOMENTUM,
            "start_when": job.devices,
        },
    )


async def _train(job: Job, fleet: FleetProcesses, port: int) -> NDArray[np.float32]:
    """Wait for all rounds, and return the final weights as the first device received them."""
    rounds = {}
    async with ControlClient(fleet.operator(layout.WATCHER_ID, port)) as client:
        async for status in client.watch():
            for row in history_of(status):
                if row.purpose == "train":
                    rounds[row.round] = summarize_round(row, CARD.metric)
            if status.state in ("finished", "paused"):
                break
    counts = [each.participants for each in rounds.values()]
    if counts != [job.devices] * job.rounds:
        raise RuntimeError(f"expected {job.rounds} rounds of {job.devices} devices, but FleetFed counted {counts}")
    return await _received_weights(fleet.directory, fleet.topology.devices[0].id, rounds[max(rounds)].version)


async def _received_weights(directory: FleetDirectory, device: str, version: int) -> NDArray[np.float32]:
    while True:
        status = directory.status(device)
        if status["model_version"] == version:
            model = directory.role(device) / "state" / "models" / f"{status['model_sha256']}.tflite"
            return read_weights(model.read_bytes(), CARD.table)
        await asyncio.sleep(0.2)
