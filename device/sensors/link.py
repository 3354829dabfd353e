"""The connection to the sensors' broker.

Messages are handled as they are read, without a queue, so a flood waits in the broker and not in this process.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from fleetfed.shared.data.sensor_config import SensorBroker
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.connection import BrokerConnection, ConnectError
from fleetfed.shared.mqtt.errors import BrokerRejectedError, PublishRejectedError, SessionLostError
from fleetfed.shared.mqtt.message import Message, WillMessage
from fleetfed.shared.mqtt.meter import ByteMeter
from fleetfed.shared.mqtt.reconnect import Backoff, VersionChoice
from fleetfed.shared.mqtt.tls import TlsFiles

_log = logging.getLogger(__name__)

_MAX_RECONNECT_DELAY_SECONDS: Final = 10.0
_MAX_PACKET_BYTES: Final = 1 << 20


class SensorLink:
    """Stays connected while `run` runs.

    Args:
        broker: the owner's settings.
        client_id: a name that no other client of the broker has.
        filters: the topics to subscribe to.
        on_message: called with each message. An error in it ends `run`.
        will: the message that the broker publishes when the connection ends, for whatever reason.

    Attributes:
        problem: why there is no connection, or why the last messages were rejected; else empty.
        subscribed: set while the subscriptions are granted.
        version5: whether the latest attempt used MQTT 5.
    """

    def __init__(
        self,
        broker: SensorBroker,
        client_id: str,
        filters: Sequence[str],
        on_message: Callable[[Message], None],
        will: WillMessage | None = None,
    ) -> None:
        self._config = connection_config(broker, client_id)
        self._filters = sorted(set(filters))
        self._on_message = on_message
        self._will = will
        self._version = VersionChoice(self._config)
        self._unsent: dict[str, bytes] = {}
        self._has_unsent = asyncio.Event()
        self._error: Exception | None = None
        self._logged_problem = ""
        self._status = b""
        self.problem = f"{self._config.host}:{self._config.port} has not answered"
        self.subscribed = asyncio.Event()
        self.version5 = True

    def publish(self, topic: str, payload: bytes) -> None:
        """Publish a retained message. A later message on the topic replaces it if it has not been sent yet."""
        if self._will is not None and topic == self._will.topic:
            self._status = payload
        self._unsent[topic] = payload
        self._has_unsent.set()

    async def run(self) -> None:
        """Connect, and reconnect after every lost connection, until cancelled."""
        backoff = Backoff(random.Random(), cap=_MAX_RECONNECT_DELAY_SECONDS)  # noqa: S311
        while True:
            started_at = time.monotonic()
            try:
                await self._connect_once()
            except ConnectError as error:
                if self._should_try_older_protocol(error):
                    continue
                self._report(error)
            except (SessionLostError, BrokerRejectedError) as error:
                self._report(error)
            if self._error is not None:
                raise self._error
            backoff.connected_for(time.monotonic() - started_at)
            await asyncio.sleep(backoff.delay())

    def _should_try_older_protocol(self, error: ConnectError) -> bool:
        if error.code is not None:
            return self._version.rejected(error.code)
        if error.closed:
            return self._version.closed()
        self._version.reset()
        return False

    def _report(self, error: Exception) -> None:
        reason = str(error).replace("[broker] ", "data.sensors.broker.")
        self.problem = f"{self._config.host}:{self._config.port}: {reason}"
        if self.problem != self._logged_problem:
            self._logged_problem = self.problem
            _log.warning("the sensors' broker at %s", self.problem)

    async def _connect_once(self) -> None:
        def handle(message: Message) -> None:
            try:
                self._on_message(message)
            # Save the error for `run` to raise, because the connection would mistake it for an invalid packet.
            except Exception as error:  # noqa: BLE001
                self._error = error
                connection.abort(str(error))
            connection.confirm(message.packet_id)

        self.version5 = self._version.version5()
        connection = BrokerConnection(
            self._config,
            version5=self.version5,
            will=self._will,
            meter=ByteMeter(),
            on_message=handle,
            on_malformed=lambda: None,
            clean=True,
        )
        await connection.open()
        self._version.reset()
        connection.lost.add_done_callback(lambda _: self._has_unsent.set())
        try:
            await connection.subscribe(self._filters)
            self.problem = ""
            self.subscribed.set()
            _log.info("connected to the sensors' broker at %s:%d", self._config.host, self._config.port)
            if self._will is not None and self._status:
                self.publish(self._will.topic, self._status)
            await self._send_until_lost(connection)
        finally:
            self.subscribed.clear()
            await connection.close(graceful=self._will is None)

    async def _send_until_lost(self, connection: BrokerConnection) -> None:
        while not connection.lost.done():
            self._has_unsent.clear()
            unsent = self._unsent
            self._unsent = {}
            sends = [connection.publish(topic, payload, qos=1, retain=True) for topic, payload in unsent.items()]
            for outcome in await asyncio.gather(*sends, return_exceptions=True):
                if isinstance(outcome, PublishRejectedError):
                    self._report(outcome)
                    break
                if outcome is not None:
                    raise outcome
            else:
                if sends:
                    self.problem = ""
            await self._has_unsent.wait()
        raise SessionLostError(connection.lost.result())


def connection_config(broker: SensorBroker, client_id: str) -> ConnectionConfig:
    """Return the configuration of a connection that keeps no session."""
    null_path = Path(os.devnull)
    return ConnectionConfig(
        host=broker.host,
        port=broker.port or (8883 if broker.tls else 1883),
        client_id=client_id,
        tls=TlsFiles(ca=broker.ca or null_path, cert=null_path, key=null_path) if broker.tls else None,
        system_ca=broker.ca is None,
        client_certificate=False,
        username=broker.username,
        password_file=broker.password_file,
        session_expiry=0,
        max_packet=_MAX_PACKET_BYTES,
    )
