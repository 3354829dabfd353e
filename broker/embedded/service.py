"""Run the embedded broker as a process, for ``fleetfed broker run``."""

from __future__ import annotations

import asyncio
import logging
import signal

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.embedded.server import EmbeddedBroker
from fleetfed.shared.errors import ConfigError

_log = logging.getLogger(__name__)


async def run_broker(config: BrokerConfig) -> None:
    """Serve until SIGTERM or SIGINT, and reload on SIGHUP. Print ``listening on HOST:PORT`` once clients can connect.

    Raises:
        ConfigError: The configuration needs Mosquitto, a file is invalid, or the address cannot be bound.
    """
    broker = EmbeddedBroker(config)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    await broker.start()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    loop.add_signal_handler(signal.SIGINT, stop.set)
    loop.add_signal_handler(signal.SIGHUP, _reload, broker)
    print(f"listening on {config.host}:{broker.port}", flush=True)
    await stop.wait()
    await broker.stop()


def _reload(broker: EmbeddedBroker) -> None:
    try:
        broker.reload()
    except ConfigError as error:
        _log.error("reload failed; keeping the previous rules and certificates: %s", error)
    else:
        _log.info("reloaded the access list, certificates and revocation list")
