"""A real gateway on a real broker, with scripted devices and a scripted coordinator that sign for real."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.gateway.config import GatewayConfig, LimitsConfig, UpstreamConfig
from fleetfed.gateway.runtime import Gateway
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.mqtt.config import ConnectionConfig, Endpoint
from fleetfed.shared.mqtt.session import Session
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.chunks import Assembler, split
from fleetfed.shared.wire.envelope import SignedHeader, open_body, parse_header
from fleetfed.shared.wire.messages import (
    MemberState,
    Presence,
    Receipt,
)
from fleetfed.shared.wire.topics import Broadcast, MemberKind, SiteTopics, Verb


class Peer:
    """A scripted member or node: a session, and all messages that it received."""

    def __init__(self, name: str, port: int, filters: list[str]) -> None:
        self.heard: dict[str, list[bytes]] = defaultdict(list)
        config = ConnectionConfig(host="127.0.0.1", port=port, client_id=name, reconnect_cap=0.1)
        self.session = Session(config, subscriptions=filters, on_message=self._on_message)

    async def _on_message(self, topic: str, payload: bytes, retained: bool) -> None:
        self.heard[topic].append(payload)

    def last(self, topic: str) -> bytes:
        return self.heard[topic][-1]


class Site:
    """A broker, a fleet, and the members that are connected."""

    def __init__(self, port: int, directory: Path, stack: AsyncExitStack) -> None:
        self.port = port
        self.directory = directory
        self.fleet = SignedFleet(policy=UNRESTRICTED_POLICY, now=unix_ms())
        self._stack = stack

    async def peer(self, name: str, filters: list[str]) -> Peer:
        peer = Peer(name, self.port, filters)
        await self.start(peer.session.run())
        await peer.session.wait_connected()
        return peer

    async def start(self, work: Any) -> asyncio.Task[None]:
        task: asyncio.Task[None] = asyncio.create_task(work)

        async def end() -> None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

        self._stack.push_async_callback(end)
        return task

    def gateway(self, name: str, site: str, *, upstream: str = "_", upstream_port: int = 0, **trust: Any) -> Gateway:
        identity = replace(self.fleet.identity(name, Role.GATEWAY, site), **trust)
        other = Endpoint(host="127.0.0.1", port=upstream_port or self.port, tls=False, reconnect_cap=0.1)
        config = GatewayConfig(
            identity=self.directory / name / "identity",
            state=self.directory / name / "state",
            broker=Endpoint(host="127.0.0.1", port=self.port, tls=False, reconnect_cap=0.1),
            upstream=UpstreamConfig(site=upstream, broker=other),
            limits=LimitsConfig(settle=0.1),
        )
        return Gateway(config, identity)

    async def coordinator(self) -> Peer:
        topics = self.up
        filters = [
            topics.all_up(MemberKind.GATEWAY, verb)
            for verb in (Verb.STATE, Verb.DEVICE_COUNT, Verb.PROPOSE, Verb.REVEAL)
        ]
        return await self.peer("c-main", filters)

    async def device(self, name: str, site: str = "north") -> Peer:
        topics = SiteTopics("demo", site)
        filters = [topics.broadcast(Broadcast.PLAN), topics.broadcast(Broadcast.MODEL)]
        peer = await self.peer(name, [*filters, topics.all_down(MemberKind.DEVICE, name)])
        birth = codec.encode(Presence(state=MemberState.READY, session=1, since=unix_ms()))
        await peer.session.publish(topics.up(MemberKind.DEVICE, name, Verb.STATE), birth, retain=True)
        return peer

    @property
    def up(self) -> SiteTopics:
        return SiteTopics("demo", "_")

    async def publish_model(self, coordinator: Peer, version: int) -> None:
        _, objects = self.fleet.model(version)
        for item in objects:
            for index in range(len(item.ref.parts) // 16):
                await coordinator.session.publish(self.up.blob(item.ref.digest, index), item.chunk(index), retain=True)
        await coordinator.session.publish(self.up.broadcast(Broadcast.MODEL), self.fleet.manifest(version), retain=True)

    async def send(self, peer: Peer, topic: str, message: Any) -> None:
        for frame in split(message.id, message.encode()):
            await peer.session.publish(topic, frame)


@asynccontextmanager
async def site_on(port: int, directory: Path) -> AsyncIterator[Site]:
    async with AsyncExitStack() as stack:
        yield Site(port, directory, stack)


def assemble(frames: list[bytes]) -> tuple[SignedHeader, bytes]:
    """Return the last complete message among these chunks."""
    found: tuple[SignedHeader, bytes] | None = None
    assembler = Assembler(lambda header: None)
    for frame in frames:
        complete = assembler.feed(frame)
        if complete is not None:
            header, body = complete
            found = header, open_body(header.fields, body)
    assert found is not None
    return found


def receipt_of(peer: Peer, topic: str) -> Receipt:
    raw = peer.last(topic)
    header = parse_header(raw)
    return codec.decode(Receipt, open_body(header.fields, raw[header.size :]), limit=65536)
