"""Test whether the sensors' broker offers what results need: a will, retained messages and QoS 1."""

from __future__ import annotations

import asyncio
import os
from typing import Final

from fleetfed.device.sensors.link import connection_config
from fleetfed.shared.data.sensor_config import SensorBroker
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.connection import BrokerConnection, ConnectError
from fleetfed.shared.mqtt.errors import PublishRejectedError, SessionLostError
from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.mqtt.meter import ByteMeter
from fleetfed.shared.mqtt.reasons import ReasonCode

_REPLY_TIMEOUT_SECONDS: Final = 10.0


async def probe_broker(broker: SensorBroker, prefix: str, *, version5: bool) -> str:
    """Connect and publish as the service does, on a new topic below the prefix. Return the outcome as a sentence.

    The will and the message are empty, so the broker retains nothing, however the test ends.

    Raises:
        ConfigError: the broker does not accept the will or the retained message.
    """
    name = f"check-{os.urandom(4).hex()}"
    topic = f"{prefix}/{name}"
    config = connection_config(broker, f"fleetfed-{name}")
    connection = BrokerConnection(
        config,
        version5=version5,
        will=WillMessage(topic=topic, payload=b"", qos=1, retain=True),
        meter=ByteMeter(),
        on_message=lambda _: None,
        on_malformed=lambda: None,
        clean=True,
    )
    failure = "refuses a connection with a retained will"
    try:
        await connection.open()
        failure = "rejects a retained message"
        try:
            await asyncio.wait_for(connection.publish(topic, b"", qos=1, retain=True), _REPLY_TIMEOUT_SECONDS)
        finally:
            await connection.close(graceful=True)
    except (ConnectError, PublishRejectedError, SessionLostError, TimeoutError) as error:
        # This is not a failure: an ACL may allow only the service's exact topics, and not the test topic.
        if isinstance(error, ConnectError | PublishRejectedError) and error.code == ReasonCode.NOT_AUTHORIZED:
            return f"wills and retained messages are untested, because the broker's ACL forbids {topic}"
        problem = f"the sensors' broker at {config.host}:{config.port} {failure} at QoS 1 ({str(error) or 'no answer'})"
        remedy = "Allow wills, retained messages and QoS 1, or bridge the topics to a local Mosquitto"
        raise ConfigError(f"{problem}. {remedy}") from error
    return "the broker accepts wills and retained messages"
