"""Run the embedded broker as a standalone process for ``fleetfed broker run``."""

from __future__ import annotations

import asyncio
import logging
import signal

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.embedded.server import EmbeddedBroker, tune_process
from fleetfed.shared.errors import ConfigError, FleetFedError

_LOG = logging.getLogger(__name__)

REPLACEABLE = ("broker.sqlite*",)
"""The broker can start without its database: clients that find no session publish their retained messages again."""


class BrokerProgram:
    """The broker service for `fleetfed.shared.system.service.run_program`. It reloads its files on SIGHUP.

    Args:
        config: settings.

    Raises:
        ConfigError: the settings are for another broker.
    """

    def __init__(self, config: BrokerConfig) -> None:
        if config.bridge is not None:
            raise ConfigError("[bridge] needs Mosquitto: the embedded broker cannot connect to another broker")
        self._config = config
        self._broker = EmbeddedBroker(config)
        self._stop = asyncio.Event()
        self._reload = asyncio.Event()

    def stop(self) -> None:
        """Ask `run` to return."""
        self._stop.set()

    async def run(self) -> None:
        """Serve until `stop`; print ``listening on HOST:PORT`` once clients can connect.

        Raises:
            ConfigError: a file is invalid, or the address cannot be bound.
            StorageError: the durable state cannot be used, or could not be written any more.
        """
        broker = self._broker
        await broker.start()
        tune_process()
        print(f"listening on {self._config.host}:{broker.port}", flush=True)
        if broker.plain_port is not None:
            print(f"plain listener on 127.0.0.1:{broker.plain_port}", flush=True)
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, self._reload.set)
        waiting = [
            asyncio.create_task(each) for each in (self._stop.wait(), broker.failed.wait(), self._reload_files())
        ]
        try:
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waiting:
                task.cancel()
            await broker.stop()
        if broker.failure is not None:
            raise broker.failure

    async def _reload_files(self) -> None:
        while True:
            await self._reload.wait()
            self._reload.clear()
            try:
                await self._broker.reload()
            except FleetFedError as error:
                # The operator who broke the file reads this message, and the fleet continues under the previous rules.
                _LOG.error("reload failed; keeping the previous rules and certificates: %s", error)
            else:
                _LOG.info("reloaded the access list, certificates and revocation list")
