"""A `BrokerConnection` to a broker without sockets. Everything above it, `Session` included, runs as it is."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Sequence

from fleetfed.shared.mqtt import message as mqtt
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.errors import PublishRejectedError, SessionLostError
from fleetfed.shared.mqtt.meter import ByteMeter
from fleetfed.shared.mqtt.reasons import ReasonCode
from tests.simulation.network import Link, Message, Network, Outcome, Request


class SimulatedConnection:
    """In the place of `BrokerConnection`, with its arguments after the ``network``.

    An attempt never fails: `open` returns when the world lets the broker accept it.
    """

    awaiting = 0

    def __init__(
        self,
        network: Network,
        config: ConnectionConfig,
        *,
        version5: bool,
        will: mqtt.WillMessage | None,
        meter: ByteMeter,
        on_message: Callable[[mqtt.Message], None],
        on_malformed: Callable[[], None],
        clean: bool = False,
    ) -> None:
        loop = asyncio.get_running_loop()
        self.config = config
        self.will = will
        self.clean = clean
        self.link: Link | None = None
        self.lost: asyncio.Future[str] = loop.create_future()
        self.lost_code: int | None = None
        self.session_present = False
        self._network = network
        self._broker = network.broker(config.port)
        self._version5 = version5
        self._on_message = on_message
        self._opened = asyncio.Event()
        self._packet_ids = itertools.count(1)
        self._unconfirmed: dict[int, Message] = {}

    # --- What the session calls ---------------------------------------------------------------------------------------

    async def open(self) -> None:
        self._network.clients.append(self)
        try:
            await self._opened.wait()
        except BaseException:
            self.abort("cancelled")
            raise

    async def close(self, *, graceful: bool) -> None:
        if self.link is not None:
            self._broker.close(self.link, clean=graceful)

    def abort(self, reason: str) -> None:
        if self.link is not None:
            self._broker.close(self.link, clean=False)
        else:
            self.unlinked()

    def pause_reading(self) -> None:
        raise AssertionError("no fleet of this size fills a session's queue")

    async def publish(self, topic: str, payload: bytes, *, qos: int, retain: bool, correlation: bytes = b"") -> None:
        outcome = await self._ask(Request(topic=topic, payload=bytes(payload), retain=retain))
        if outcome is Outcome.DENIED and self._version5 and qos:
            if self.will is not None and topic == self.will.topic:
                self.lost_code = ReasonCode.NOT_AUTHORIZED
                self._broker.turned_away.add(self.config.client_id)
                self.abort("denied")
            raise PublishRejectedError(topic, ReasonCode.NOT_AUTHORIZED)

    async def subscribe(self, filters: Sequence[str], *, retained: bool = True) -> None:
        if filters:
            await self._ask(Request(subscribe=tuple(filters), wants_retained=retained or not self._version5))

    async def unsubscribe(self, filters: Sequence[str]) -> None:
        if filters:
            await self._ask(Request(unsubscribe=tuple(filters)))

    def confirm(self, packet_id: int) -> None:
        if self.link is not None:
            self.link.session.confirm(self._unconfirmed.pop(packet_id))

    async def _ask(self, request: Request) -> Outcome:
        if self.link is None:
            raise SessionLostError("not connected")
        answer: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        request.done = lambda outcome: None if answer.done() else answer.set_result(outcome)
        self.link.uplink.append(request)
        if (outcome := await answer) is Outcome.LOST:
            raise SessionLostError("the connection broke")
        return outcome

    # --- What the broker calls ----------------------------------------------------------------------------------------

    def linked(self, link: Link, *, session_present: bool) -> None:
        self.link = link
        self.session_present = session_present
        self._opened.set()

    def unlinked(self) -> None:
        self.link = None
        if not self.lost.done():
            self.lost.set_result("broke")
            self._network.clients.remove(self)

    def receive(self, message: Message) -> None:
        packet_id = next(self._packet_ids)
        self._unconfirmed[packet_id] = message
        self._on_message(mqtt.Message(message.topic, message.payload, message.retained, packet_id))
