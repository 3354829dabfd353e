"""Connections for a check: one at a time, paced by the profile, with rejections returned as results."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.connection import BrokerConnection, ConnectError
from fleetfed.shared.mqtt.errors import PACKET_TOO_LARGE_CODE, QUOTA_CODES, BrokerRejectedError, SessionLostError
from fleetfed.shared.mqtt.message import Message, WillMessage
from fleetfed.shared.mqtt.meter import ByteMeter
from fleetfed.shared.mqtt.quota import reconnect_pause, remedy
from fleetfed.shared.mqtt.reasons import ReasonCode

_RATE_LIMIT_WINDOW_SECONDS: Final = 1.5
"""After this long, earlier requests no longer count toward a broker's rate limit."""
_WITHHELD_WAIT_TO_TIMEOUT_RATIO: Final = 0.2
"""A message that should not arrive counts as withheld after this fraction of the timeout."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """Why a request did not succeed.

    Attributes:
        text: the message for the user.
        code: the MQTT 5 reason code, if there is one.
        closed: whether the broker closed the connection.
    """

    text: str
    code: int | None = None
    closed: bool = False

    @property
    def is_denial(self) -> bool:
        """Whether this means "access denied". Brokers without reason codes return 0x80 or close the connection."""
        return self.code in (ReasonCode.NOT_AUTHORIZED, ReasonCode.UNSPECIFIED) or (self.closed and self.code is None)


class Client:
    """Makes the connections of one check.

    Args:
        config: the broker's address and the client's identity.
        timeout: seconds to wait for an answer or a message.

    Attributes:
        version5: whether to use MQTT 5.
        received: the payloads that the current connection received, by topic.
        copies: the topics in ``received`` whose message arrived with the retain flag.
        retained: topics on which a retained message may have been left.
        session_present: whether the current connection resumed a session.
        throttled: the last rate-limit rejection that was followed by a successful retry.
    """

    def __init__(self, config: ConnectionConfig, *, timeout: float) -> None:
        self.config = config
        self.version5 = True
        self.received: dict[str, bytes] = {}
        self.copies: set[str] = set()
        self.retained: set[str] = set()
        self.session_present = False
        self.throttled: Rejection | None = None
        self._timeout = timeout
        self._arrived = asyncio.Event()
        self._connection: BrokerConnection

    def fix(self, code: int | None, otherwise: str) -> str:
        """Return the remedy for a reason code, or ``otherwise`` if the code has no known remedy."""
        if code == ReasonCode.QOS_NOT_SUPPORTED:
            return "Allow QoS 1 (Mosquitto: max_qos)"
        return remedy(self.config, code) if code in QUOTA_CODES else otherwise

    @contextlib.asynccontextmanager
    async def connected(self, *, resume: bool = False, keep: bool = False, will: str = "") -> AsyncIterator[None]:
        """Connect; by default with a new session that ends with the connection.

        Args:
            resume: whether to ask the broker to resume the previous session.
            keep: whether the broker should keep the session.
            will: the topic of a retained will. If set, the connection ends without a DISCONNECT, to trigger the will.

        Raises:
            ConnectError: there is no connection, or another process took it over.
        """
        self.received, self.copies = {}, set()
        self.retained.update(filter(None, [will]))
        self._connection = connection = BrokerConnection(
            self.config if keep else dataclasses.replace(self.config, session_expiry=0),
            version5=self.version5,
            will=WillMessage(topic=will, payload=b"will", qos=1, retain=True) if will else None,
            meter=ByteMeter(),
            on_message=self._on_message,
            on_malformed=lambda: None,
            clean=not resume,
        )
        await asyncio.sleep(reconnect_pause(self.config))
        await connection.open()
        self.session_present = connection.session_present
        try:
            yield
        finally:
            await connection.close(graceful=not will)
        if connection.lost_code == ReasonCode.SESSION_TAKEN_OVER:
            raise ConnectError("another process connected with this identity", code=connection.lost_code)

    async def publish(self, topic: str, payload: bytes, *, retain: bool = False) -> Rejection | None:
        """Publish at QoS 1; return None if the broker acknowledged the message."""
        was_retained = topic in self.retained
        if retain and payload:
            self.retained.add(topic)
        rejection = await self._request(lambda: self._connection.publish(topic, payload, qos=1, retain=retain))
        rejected = rejection is not None and rejection.code is not None
        if retain and (rejected and not was_retained if payload else rejection is None):
            self.retained.discard(topic)
        return rejection

    async def subscribe(self, *filters: str) -> Rejection | None:
        """Subscribe; return None if the broker granted all filters."""
        return await self._request(lambda: self._connection.subscribe(filters))

    async def wait(self, condition: Callable[[], object], *, expected: bool = True) -> bool:
        """Wait for messages until ``condition`` holds; return whether it does. Wait less if ``expected`` is False."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._timeout * (1 if expected else _WITHHELD_WAIT_TO_TIMEOUT_RATIO)):
                while not condition():
                    self._arrived.clear()
                    await self._arrived.wait()
        return bool(condition())

    async def _request(self, request: Callable[[], Awaitable[None]]) -> Rejection | None:
        """Make a request. Retry once after a rate limit, so that throttling is not reported as a missing feature."""
        rejection = await self._attempt(request())
        if rejection is None or rejection.closed or rejection.code not in QUOTA_CODES.keys() - {PACKET_TOO_LARGE_CODE}:
            return rejection
        await asyncio.sleep(_RATE_LIMIT_WINDOW_SECONDS)
        second_rejection = await self._attempt(request())
        if second_rejection is None:
            self.throttled = rejection
        return second_rejection

    async def _attempt(self, request: Awaitable[None]) -> Rejection | None:
        try:
            await asyncio.wait_for(request, self._timeout)
        except BrokerRejectedError as error:
            return Rejection(str(error), error.code)
        except SessionLostError as error:
            return Rejection(f"the connection ended: {error}", self._connection.lost_code, closed=True)
        except TimeoutError:
            return Rejection(f"the broker did not answer within {self._timeout:g} s; on a slow link, raise --timeout")
        return None

    def _on_message(self, message: Message) -> None:
        self.received[message.topic] = message.payload
        if message.retain:
            self.copies.add(message.topic)
        self._connection.confirm(message.packet_id)
        self._arrived.set()
