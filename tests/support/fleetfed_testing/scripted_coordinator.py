"""A coordinator on a real broker that answers operators as a test tells it to."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Callable

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.session import Session
from fleetfed.shared.mqtt.tls import TlsFiles
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import MessageId, MessageKind
from fleetfed.shared.wire.messages import MemberState, Presence, Request, Response, Status
from fleetfed.shared.wire.topics import CLOUD_SITE, Broadcast, MemberKind, SiteTopics, Verb

TOPICS = SiteTopics("demo", CLOUD_SITE)

Script = Callable[[Request, MessageId], list[tuple[str, bytes]]]


class Scripted:
    """A coordinator that verifies requests and says what a test tells it to."""

    def __init__(self, keyring: Keyring, port: int) -> None:
        directory = keyring.identity_directory("coordinator")
        self.identity = Identity.load(directory)
        numbers = itertools.count(1)
        self.signer = self.identity.signer(sequence=lambda: next(numbers), randomness=os.urandom)
        self.heard: list[tuple[Request, MessageId, bytes]] = []
        self.asked = asyncio.Event()
        self.script: Script = lambda request, message: [self.answer(message, result={"command": request.command})]
        tls = directory / "tls"
        self.session = Session(
            ConnectionConfig(
                host="127.0.0.1",
                port=port,
                client_id="coordinator",
                tls=TlsFiles(tls / "ca.pem", tls / "cert.pem", tls / "key.pem"),
                reconnect_cap=0.1,
            ),
            subscriptions=[TOPICS.all_up(MemberKind.OPERATOR, Verb.REQUEST)],
            on_connect=self._on_connect,
            on_message=self._on_message,
        )
        self.births = False

    async def _on_connect(self) -> None:
        if self.births:
            await self.say(Broadcast.NODE, codec.encode(Presence(state=MemberState.READY, session=1)))

    async def _on_message(self, topic: str, payload: bytes, retained: bool) -> None:
        assert not retained
        request, header, sender = self.identity.verifier().open(
            payload, Request, kind=MessageKind.REQUEST, now=unix_ms()
        )
        assert topic == TOPICS.up(MemberKind.OPERATOR, sender.id, Verb.REQUEST)
        self.heard.append((request, header.fields.message_id, payload))
        self.asked.set()
        for where, data in self.script(request, header.fields.message_id):
            await self.session.publish(where, data)

    def answer(
        self, message: MessageId, *, error: str = "", detail: str = "", result: object = None, revocations: int = 0
    ) -> tuple[str, bytes]:
        """Return the topic and the signed answer to a request."""
        body = Response(request=message, error=error, detail=detail, result=dict(result or {}), revocations=revocations)  # type: ignore[call-overload]
        signed = self.signer.sign(MessageKind.RESPONSE, body, now=unix_ms())
        return TOPICS.down(MemberKind.OPERATOR, "operator", Verb.RESPONSE), signed.encode()

    async def say(self, what: Broadcast, data: bytes) -> None:
        await self.session.publish(TOPICS.broadcast(what), data, retain=True)

    async def status(self, status: Status) -> None:
        await self.say(Broadcast.STATUS, self.signer.sign(MessageKind.STATUS, status, now=unix_ms()).encode())
