"""Run the job on Flower's SuperLink and SuperNodes, as its guide "Enable TLS connections" starts them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from bench.support.comparison.job import CARD, LEARNING_RATE, MOMENTUM, ONE_THREAD, Job
from bench.support.comparison.meter import Result, measure
from bench.support.counting_proxy import CountingProxy
from bench.support.process_usage import process_tree
from fleetfed.broker.config import broker_tls
from fleetfed.sdk.local import topology
from fleetfed.sdk.local.layout import BROKER_ID, LOOPBACK_HOST, FleetDirectory, free_port, make_keys
from fleetfed.sdk.local.processes import Supervisor
from fleetfed.shared import toml_text
from fleetfed.shared.clock import unix_ms

_PACKAGE = "bench.support.comparison.flower_app"


async def run(job: Job, *, server_environment: Path, device_environment: Path) -> Result:
    """Run the job, and measure its first device."""
    deployment = _Deployment(job.directory / "flower")
    deployment.write_app(job)
    try:
        server = await deployment.start_superlink(server_environment)
        link = CountingProxy(deployment.port)
        device = await deployment.start_supernode(device_environment, job.data_file(0), link.port)
        for index in range(1, job.devices):
            await deployment.start_supernode(device_environment, job.data_file(index), deployment.port)
        return await measure(deployment.train(server_environment), link=link, device=device, servers=[server])
    finally:
        await deployment.stop()


class _Deployment:
    """Flower's files and processes."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.port = free_port()
        self._directory = directory
        self._app = directory / "app"
        self._final_weights = directory / "final.npy"
        self._supervisor = Supervisor(directory / "logs")
        # The SuperLink gets the same kind of certificate as FleetFed's broker.
        keyring = make_keys(
            FleetDirectory(directory), topology.build_topology(devices=5, gateways=1, tiers=1), now=unix_ms()
        )
        self._tls = broker_tls(keyring.identity_directory(BROKER_ID))

    def write_app(self, job: Job) -> None:
        shutil.copytree(Path(__file__).with_name("flower_app"), self._app / _PACKAGE.replace(".", "/"))
        app = {
            "publisher": "fleetfed",
            "components": {"serverapp": f"{_PACKAGE}.server:app", "clientapp": f"{_PACKAGE}.client:app"},
            "config": {
                "devices": job.devices,
                "rounds": job.rounds,
                "batch-size": CARD.batch,
                "learning-rate": LEARNING_RATE,
                "momentum": MOMENTUM,
                "model": str(job.model_file),
                "initial-weights": str(job.weights_file),
                "final-weights": str(self._final_weights),
            },
        }
        project = {"project": {"name": "comparison", "version": "1.0.0"}, "tool": {"flwr": {"app": app}}}
        (self._app / "pyproject.toml").write_text(toml_text.dumps(project))

    async def start_superlink(self, environment: Path) -> int:
        """Start the SuperLink, and return its process id once it listens."""
        command = [
            "flower-superlink",
            f"--port={self.port}",
            f"--ssl-ca-certfile={self._tls.ca}",
            f"--ssl-certfile={self._tls.cert}",
            f"--ssl-keyfile={self._tls.key}",
            # Otherwise, an installation would count as the server's CPU time.
            "--disable-runtime-dependency-installation",
        ]
        pid = await self._start("superlink", environment, command)
        while not self._supervisor.failed.done():
            try:
                _, writer = await asyncio.open_connection(LOOPBACK_HOST, self.port)
            except ConnectionRefusedError:
                await asyncio.sleep(0.2)
            else:
                writer.close()
                return pid
        raise self._supervisor.failed.result()

    async def start_supernode(self, environment: Path, data: Path, superlink_port: int) -> int:
        """Start a SuperNode, and return its process id."""
        command = [
            "flower-supernode",
            f"--superlink={LOOPBACK_HOST}:{superlink_port}",
            f"--root-certificates={self._tls.ca}",
            f"--port={free_port()}",
            f'--node-config=data="{data}"',
        ]
        return await self._start(f"supernode-{data.stem}", environment, command)

    async def train(self, environment: Path) -> NDArray[np.float32]:
        """Submit the app with ``flwr run``, and return the final weights."""
        home = self._directory / "operator"
        home.mkdir()
        connection = {"address": f"{LOOPBACK_HOST}:{self.port}", "root-certificates": str(self._tls.ca)}
        (home / "config.toml").write_text(toml_text.dumps({"superlink": {"default": "bench", "bench": connection}}))
        process = await asyncio.create_subprocess_exec(
            *("flwr", "run", str(self._app), "--stream"),
            env=os.environ | _variables(environment, home),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        try:
            output, _ = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
        if not self._final_weights.exists():
            raise RuntimeError(f"Flower's run produced no model:\n{output.decode()}")
        return np.asarray(np.load(self._final_weights), dtype=np.float32)

    async def stop(self) -> None:
        """Kill all processes. After a graceful stop, Flower's child processes would keep trying to reconnect."""
        for name in list(self._supervisor.names()):
            _, *descendants = process_tree(self._supervisor.pid(name))
            await self._supervisor.kill(name)
            for pid in descendants:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    async def _start(self, name: str, environment: Path, command: list[str]) -> int:
        await self._supervisor.start(name, command, environment=_variables(environment, self._directory / name))
        return self._supervisor.pid(name)


def _variables(environment: Path, home: Path) -> dict[str, str]:
    return ONE_THREAD | {
        "PATH": f"{environment}/bin:{os.environ['PATH']}",
        "FLWR_HOME": str(home),
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
    }
