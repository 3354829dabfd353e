"""Brokers to grow into, each started for one fleet from the configuration files that are shipped.

`install.sh` unpacks the programs into ``.brokers``; ``FLEETFED_BROKERS`` names another directory, and what is installed
on the machine is found, too.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

from fleetfed.broker.engines import Engine, render_permissions
from fleetfed.cloud_coordinator.authority.keys.inventory import inventory_of
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.sdk.local.layout import BROKER_ID, FleetDirectory, write_broker, write_mosquitto_config
from fleetfed_testing.brokers import free_port
from fleetfed_testing.local_fleet import LocalFleet
from fleetfed_testing.programs import require
from fleetfed_testing.waiting import PATIENCE

REPOSITORY: Final = Path(__file__).parents[3]
SHIPPED: Final = REPOSITORY / "deploy" / "brokers"


def tls_into(directory: Path, keyring: Keyring) -> None:
    """Put the broker's identity where its configuration expects it."""
    directory.mkdir(parents=True)
    for name in ("ca", "cert", "key"):
        shutil.copy(keyring.identity_directory(BROKER_ID) / "tls" / f"{name}.pem", directory / f"{name}.pem")


async def listening(fleet: LocalFleet, name: str, port: int) -> None:
    """Return as soon as a program takes connections on ``port``."""
    async with asyncio.timeout(PATIENCE):
        while True:
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", port)
            except OSError:
                failed = fleet.fleet.supervisor.failed
                assert not failed.done(), failed.result()
                await asyncio.sleep(0.05)
                continue
            writer.close()
            return


class MosquittoBroker:
    """Mosquitto with the configuration that ``fleetfed broker render`` writes."""

    def __init__(self) -> None:
        self.port = free_port()
        self._program = require("mosquitto")

    def lay_out(self, directory: Path, keyring: Keyring) -> None:
        """Write its files."""
        directory.rmdir()
        fleet = FleetDirectory(directory.parent)
        write_broker(fleet, keyring, port=self.port)
        write_mosquitto_config(fleet)

    async def start(self, fleet: LocalFleet, name: str = BROKER_ID) -> None:
        """Start it, and wait until it listens."""
        await fleet.fleet.supervisor.start(name, (self._program, "-c", str(fleet.directory.mosquitto_config)))
        await listening(fleet, name, self.port)

    def forget(self) -> None:
        """Do nothing, because it stores nothing."""


class RabbitMq:
    """One node of RabbitMQ with its MQTT plugin."""

    def __init__(self) -> None:
        self._server = require("rabbitmq-server")
        self.version = tuple(int(part) for part in Path(self._server).parents[1].name.split("-")[1].split("."))
        self._erl = require("erl")
        self._epmd = require("epmd")
        self.port = free_port()
        self._epmd_port, self._dist_port = free_port(), free_port()

    def lay_out(self, directory: Path, keyring: Keyring) -> None:
        """Write the node's files."""
        self._directory = directory
        tls_into(directory / "fleetfed", keyring)
        render_permissions(Engine.RABBITMQ, inventory_of(keyring), directory)
        shutil.copy(SHIPPED / "rabbitmq" / "enabled_plugins", directory)
        text = (SHIPPED / "rabbitmq" / "rabbitmq.conf").read_text()
        assert "/etc/rabbitmq" in text
        text = text.replace("/etc/rabbitmq", str(directory)).replace("default = 8883", f"1 = 127.0.0.1:{self.port}")
        (directory / "rabbitmq.conf").write_text(text)

    async def start(self, fleet: LocalFleet, name: str = BROKER_ID) -> None:
        """Start the node; also after it was stopped or killed."""
        if "epmd" not in fleet.fleet.supervisor.names():
            # Erlang would start one that outlives the test.
            command = (self._epmd, "-port", str(self._epmd_port), "-address", "127.0.0.1")
            await fleet.fleet.supervisor.start("epmd", command)
            await listening(fleet, "epmd", self._epmd_port)
        await fleet.fleet.supervisor.start(name, (self._server,), environment=self._environment())
        await listening(fleet, name, self.port)

    def _environment(self) -> dict[str, str]:
        return {
            "PATH": os.pathsep.join((str(Path(self._erl).parent), os.environ.get("PATH", ""))),
            "HOME": str(self._directory),
            "ERL_EPMD_PORT": str(self._epmd_port),
            "RABBITMQ_NODENAME": "fleetfed@localhost",
            "RABBITMQ_DIST_PORT": str(self._dist_port),
            "RABBITMQ_CONFIG_FILE": str(self._directory / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self._directory / "enabled_plugins"),
            "RABBITMQ_MNESIA_BASE": str(self._directory / "data"),
            "RABBITMQ_LOG_BASE": str(self._directory / "log"),
            "RABBITMQ_LOGS": "-",
            # The script then becomes the server, so that a signal reaches it.
            "RABBITMQ_ALLOW_INPUT": "1",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-noinput",
            # Schedulers that spin and yield while they wait for each other take minutes to start on a busy machine.
            "ERL_FLAGS": "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none",
        }

    def throw_out(self, fleet: LocalFleet, name: str) -> None:
        """Take a member's permissions away, as the documentation says."""
        del fleet
        control = Path(self._server).with_name("rabbitmqctl")
        environment = {**os.environ, **self._environment()}
        # It may listen before it takes commands.
        for command in (("await_startup",), ("delete_user", name), ("close_all_user_connections", name, "revoked")):
            done = subprocess.run([control, *command], env=environment, check=False, capture_output=True, text=True)
            assert done.returncode == 0, done.stdout + done.stderr

    def forget(self) -> None:
        """What the disk held is gone."""
        shutil.rmtree(self._directory / "data")
