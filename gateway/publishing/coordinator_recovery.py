"""Help a coordinator recover, such as after a restore, by sending its own lost messages and model back to it.

If the coordinator sends an outdated message, the gateway returns the newer ones byte for byte. The coordinator verifies
them, and then asks for the chunks of the model one by one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path

from fleetfed.gateway.publishing.relay import Relay
from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.mqtt.errors import PublishRejectedError, SessionLostError
from fleetfed.shared.system.files import overwrite, write_atomic
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.decisions import Decisions
from fleetfed.shared.wire.envelope import decode_message
from fleetfed.shared.wire.messages import Held, Need
from fleetfed.shared.wire.topics import CLOUD_SITE, Broadcast, SiteTopics


class HeldMessages:
    """The coordinator's latest messages that a gateway has.

    Args:
        state: the gateway's state directory.
        relay: holds the manifest and its objects.
        upstream: topics of the upstream site. Nothing is sent unless that is the coordinator's site.
        trust: returns the trust metadata.
        publish: sends a payload as `Verb.HELD`.
    """

    def __init__(
        self,
        state: Path,
        relay: Relay,
        upstream: SiteTopics,
        *,
        trust: Callable[[], bytes],
        publish: Callable[[bytes], Awaitable[None]],
    ) -> None:
        self._plan_path = state / "plan.bin"
        self._decisions_path = state / "decisions.bin"
        self._revoked_path = state / "revoked.bin"
        self._relay = relay
        self._upstream = upstream
        self._trust = trust
        self._publish = publish
        self._is_offer_pending = False
        self._need: Need | None = None
        self._due = asyncio.Event()

    def keep_plan(self, message: bytes) -> None:
        """Store the latest plan, or the message that ended its round.

        The file is written without fsync, because the coordinator would reject a corrupt copy.
        """
        if self._upstream.site == CLOUD_SITE:
            overwrite(self._plan_path, message)

    def keep_decisions(self, message: bytes) -> None:
        """Store a verified record of decisions. If the stored one has more, return that instead."""
        new, header = decode_message(Decisions, message)
        # A coordinator accepts only its own signature, so another key's record is of no use to it.
        with contextlib.suppress(FileNotFoundError, RemoteProtocolError):
            held, held_header = decode_message(Decisions, self._decisions_path.read_bytes())
            if held_header.fields.sender == header.fields.sender and not new.includes(held):
                self.offer()
                return
        write_atomic(self._decisions_path, message)

    def offer(self) -> None:
        """Schedule sending the latest messages."""
        self._is_offer_pending = self._upstream.site == CLOUD_SITE
        self._due.set()

    def fetch(self, need: Need) -> None:
        """Schedule sending the requested chunks. If the gateway lacks them, send the latest messages instead."""
        self._need = need
        self._due.set()

    async def run(self) -> None:
        """Send what is due, one message at a time, until cancelled."""
        while True:
            await self._due.wait()
            self._due.clear()
            payloads: dict[str, bytes] = {}
            need = self._need
            self._need = None
            if need is not None:
                chunks = self._relay.read_chunks(need)
                payloads = {self._upstream.blob(need.digest, index): chunk for index, chunk in chunks.items()}
                self._is_offer_pending = self._is_offer_pending or not payloads
            if self._is_offer_pending:
                self._is_offer_pending = False
                payloads |= self._messages()
            # Ignore a failed send: the coordinator repeats its request or outdated message, which triggers a retry.
            with contextlib.suppress(SessionLostError, PublishRejectedError):
                for topic, payload in payloads.items():
                    await self._publish(codec.encode(Held(topic=topic, payload=payload)))

    def _messages(self) -> dict[str, bytes]:
        paths = self._revoked_path, self._decisions_path, self._plan_path
        revoked, decisions, plan = (path.read_bytes() if path.exists() else b"" for path in paths)
        payloads = {
            Broadcast.TRUST: self._trust(),
            Broadcast.REVOKED: revoked,
            Broadcast.DECISIONS: decisions,
            Broadcast.PLAN: plan,
            Broadcast.MODEL: self._relay.signed_manifest,
        }
        return {self._upstream.broadcast(broadcast): payload for broadcast, payload in payloads.items() if payload}
