"""A gateway and a coordinator in one, for one device: it signs for real, speaks over a real broker, and does as told.

Everything happens in the caller's thread, inside `LoneGateway.wait`.
"""

from __future__ import annotations

import os
import queue
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from fleetfed.device.link.session import ConnectionOpened, DeviceSession, ReceivedMessage
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.blobs import Publishable
from fleetfed.shared.wire.chunks import Assembler
from fleetfed.shared.wire.envelope import Digest, MessageKind, SignedHeader
from fleetfed.shared.wire.messages import (
    Decline,
    Manifest,
    MemberState,
    Need,
    Outcome,
    Plan,
    Presence,
)
from fleetfed.shared.wire.topics import Broadcast, MemberKind, SiteTopics, Verb, parse
from fleetfed_testing.bulletins import Bulletins
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.waiting import PATIENCE

T = TypeVar("T")


class LoneGateway:
    """A scripted gateway that is also the coordinator.

    Args:
        config: how the gateway connects.
        fleet: signs its messages; it must be `SignedFleet.live`.
        receipts: what to answer updates with: None accepts, a reason rejects; "silent" says nothing.
    """

    def __init__(self, config: ConnectionConfig, fleet: SignedFleet, *, receipts: RejectReason | str | None = None):
        self.receipts = receipts
        self.fleet = fleet
        self.topics = SiteTopics(fleet=fleet.name, site="north")
        self.signer = fleet.signer(config.client_id, Role.GATEWAY)
        self.verifier = fleet.identity(config.client_id).verifier()
        self.presence: dict[str, Presence] = {}
        self.updates: list[tuple[str, SignedHeader, bytes]] = []
        self.messages: list[bytes] = []
        self.declines: list[tuple[str, Decline]] = []
        self.needs: list[Need] = []
        self._assemblers: dict[str, Assembler] = {}
        self._bulletins = Bulletins(self.topics)
        self._connects = 0
        self._inbox: queue.Queue[Any] = queue.Queue()
        self.session = DeviceSession(
            config,
            events=self._inbox,
            subscriptions=[
                self.topics.all_up(MemberKind.DEVICE, verb)
                for verb in (Verb.STATE, Verb.UPDATE, Verb.DECLINE, Verb.NEED)
            ],
        )
        self.session.start()
        self.wait(lambda: self._connects > 0)
        self.say_ready()

    def close(self) -> None:
        """Disconnect."""
        self.session.close()

    def say_ready(self, session: int | None = None) -> None:
        """Publish the node's presence; a new session number is a new birth."""
        number = int.from_bytes(os.urandom(6), "little") if session is None else session
        presence = Presence(state=MemberState.READY, session=number, since=unix_ms())
        self.session.publish(self.topics.broadcast(Broadcast.NODE), codec.encode(presence), retain=True)

    def publish_model(
        self, manifest: Manifest, blobs: tuple[Publishable, ...], *, missing: frozenset[int] = frozenset()
    ) -> bytes:
        """Publish objects, then the manifest. ``missing``: chunk indexes to leave out of every object."""
        for blob in blobs:
            for index in range(len(blob.ref.parts) // 16):
                if index not in missing:
                    self.publish(self.topics.blob(blob.ref.digest, index), blob.chunk(index))
        message = self.fleet.coordinator.sign(MessageKind.MANIFEST, manifest, now=unix_ms()).encode()
        self.publish(self.topics.broadcast(Broadcast.MODEL), message)
        return message

    def publish(self, topic: str, payload: bytes) -> None:
        """Publish retained, and then the bulletin if the topic is part of it."""
        for each in self._bulletins.announce(topic, payload):
            self.session.publish(*each, retain=True)

    def publish_plan(self, plan: Plan) -> Digest:
        """Publish a plan; returns its hash."""
        message = self.fleet.coordinator.sign(
            MessageKind.PLAN, plan, now=unix_ms(), round=plan.round, lifetime=plan.expires - unix_ms()
        )
        self.publish(self.topics.broadcast(Broadcast.PLAN), message.encode())
        return message.header.hash

    def publish_cosign(self, plan: Plan, hash_: Digest) -> SignedMessage:
        """Publish the gateway's cosignature of a plan."""
        message = self.fleet.cosign(plan, hash_, self.signer, lifetime=plan.expires - unix_ms())
        self.publish(self.topics.broadcast(Broadcast.COSIGN), message.encode())
        return message

    def end_round(self, round_: int, plan: Digest, outcome: Outcome = Outcome.COMMITTED, version: int = 0) -> None:
        """Put the round's end in the plan's place."""
        self.publish(
            self.topics.broadcast(Broadcast.PLAN), self.fleet.end(round_, plan, outcome=outcome, version=version)
        )

    def receipt(self, device: str, header: SignedHeader, reason: RejectReason | None = None) -> None:
        """Answer an update."""
        message = self.fleet.receipt(header, signer=self.signer, reason=reason, round=header.fields.round)
        self.session.publish(self.topics.down(MemberKind.DEVICE, device, Verb.RECEIPT), message)

    def wait(self, condition: Callable[[], T], timeout: float = PATIENCE) -> T:
        """Deal with what comes in until ``condition`` holds; returns it.

        Raises:
            AssertionError: it does not within ``timeout`` seconds.
        """
        deadline = time.monotonic() + timeout
        while not (value := condition()):
            left = deadline - time.monotonic()
            assert left > 0, "nothing of what was waited for"
            self.turn(min(left, 0.2))
        return value

    def turn(self, timeout: float) -> None:
        """Deal with one thing, or with nothing for ``timeout`` seconds."""
        try:
            item = self._inbox.get(timeout=timeout)
        except queue.Empty:
            return
        if isinstance(item, ConnectionOpened):
            self._connects += 1
            if self._connects > 1:
                # As every node does: whoever sent something meanwhile sends it again.
                self.say_ready()
        elif isinstance(item, ReceivedMessage):
            self._received(item)
            self.session.ack()

    def _received(self, message: ReceivedMessage) -> None:
        topic: Any = parse(message.topic)
        device = topic.member
        match topic.verb:
            case Verb.STATE:
                self.presence[device] = codec.decode(Presence, message.payload, limit=10_000)
            case Verb.NEED:
                self.needs.append(codec.decode(Need, message.payload, limit=10_000))
            case Verb.DECLINE:
                decline, _, _ = self.verifier.open(
                    message.payload, Decline, kind=MessageKind.DECLINE, now=unix_ms(), sender=device
                )
                self.declines.append((device, decline))
            case Verb.UPDATE:
                self._update(device, message.payload)

    def _update(self, device: str, frame: bytes) -> None:
        def admit(header: SignedHeader) -> None:
            self.verifier.header(header, kind=MessageKind.UPDATE, now=unix_ms(), sender=device)

        whole = self._assemblers.setdefault(device, Assembler(admit)).feed(frame)
        if whole is None:
            return
        header, body = whole
        self.updates.append((device, header, bytes(body)))
        self.messages.append(header.encode() + bytes(body))
        if self.receipts != "silent":
            self.receipt(device, header, None if self.receipts is None else RejectReason(self.receipts))


def write_settings(directory: Path, identity: Identity, broker: ConnectionConfig, text: str) -> Path:
    """Write a device's identity and ``device.toml``; returns the latter's path."""
    identity.save(directory / "identity")
    if broker.tls is None:
        tls = "tls = false"
    else:
        tls = f'ca = "{broker.tls.ca}"\ncert = "{broker.tls.cert}"\nkey = "{broker.tls.key}"'
    path = directory / "device.toml"
    path.write_text(
        f'identity = "identity"\nstate = "state"\n{text}\n[broker]\nhost = "{broker.host}"\nport = {broker.port}\n'
        f"reconnect_cap = 0.2\n{tls}\n"
    )
    return path
