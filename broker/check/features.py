"""Check the features of MQTT that a fleet uses: retained messages, wills, sessions, sizes and subscriptions."""

from __future__ import annotations

import secrets
from typing import Final

from fleetfed.broker.check.access import ignored_messages
from fleetfed.broker.check.client import Client, Rejection
from fleetfed.broker.check.findings import Finding, Result
from fleetfed.broker.check.target import Target
from fleetfed.shared.mqtt.connection import ConnectError
from fleetfed.shared.mqtt.errors import PACKET_TOO_LARGE_CODE
from fleetfed.shared.mqtt.reasons import ReasonCode
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.chunks import FRAME_BYTES
from fleetfed.shared.wire.topics import Broadcast

_RETAIN_REMEDY: Final = "Enable retained messages (Mosquitto: retain_available true)"
_SIZE_REMEDY: Final = (
    "Allow 128 KiB (Mosquitto: message_size_limit, max_packet_size), or set [broker] profile, or lower chunk_kib"
)
_NO_ECHO_MESSAGE: Final = (
    "this identity cannot read its own messages; use a gateway's or the coordinator's configuration"
)
_ECHO_TOPIC_INDEX, _RETAINED_TOPIC_INDEX, _LARGE_TOPIC_INDEX, _WILL_TOPIC_INDEX = range(4)


class FeatureChecks:
    """The checks of one broker's features. Call `find_echo` first, and `retained` before the others.

    Attributes:
        no_echo: why a message on a scratch topic does not come back; None if it does.
    """

    def __init__(self, client: Client, target: Target) -> None:
        self._client = client
        self._target = target
        self.no_echo: Rejection | None = None
        self._broker_retains = False

    async def find_echo(self) -> None:
        """Find out whether this identity receives its own messages, and set `no_echo`."""
        self.no_echo = await self._echo(_ECHO_TOPIC_INDEX, 16)

    async def _echo(self, index: int, size: int, *, retain: bool = False) -> Rejection | None:
        """Publish on a scratch topic and receive the message. With ``retain``, subscribe after publishing."""
        client = self._client
        topic = self._target.scratch(index)
        payload = secrets.token_bytes(size)
        async with client.connected():
            if retain:
                rejection = await client.publish(topic, payload, retain=True) or await client.subscribe(topic)
            else:
                rejection = await client.subscribe(topic) or await client.publish(topic, payload)
            if rejection is None and not await client.wait(lambda: client.received.get(topic) == payload):
                return Rejection("the broker acknowledged the message but did not deliver it")
        return rejection

    def _to_finding(self, check: str, rejection: Rejection | None, passed: str, fix: str) -> Finding:
        if rejection is None:
            return Finding(check, Result.PASSED, passed)
        if rejection.code != PACKET_TOO_LARGE_CODE:
            fix = self._client.fix(rejection.code, fix)
        return Finding(check, Result.FAILED, rejection.text, fix)

    async def retained(self) -> Finding:
        """Check that a later subscriber gets a retained message."""
        check = "retained messages"
        client = self._client
        if self.no_echo is None:
            rejection = await self._echo(_RETAINED_TOPIC_INDEX, 16, retain=True)
            self._broker_retains = rejection is None
            return self._to_finding(check, rejection, "delivered to a later subscriber", _RETAIN_REMEDY)
        async with client.connected():
            # Clearing an empty topic is harmless. A broker reports "retain not supported" before it checks access.
            rejection = await client.publish(self._target.scratch(_RETAINED_TOPIC_INDEX), b"", retain=True)
        if rejection is not None and rejection.code == ReasonCode.RETAIN_NOT_SUPPORTED:
            return self._to_finding(check, rejection, "", _RETAIN_REMEDY)
        node = self._target.site.broadcast(Broadcast.NODE)
        self._broker_retains = await self._receives_retained(node, node)
        if self._broker_retains:
            return Finding(check, Result.PASSED, f"received the retained {node}")
        return Finding(check, Result.NOT_TESTED, f"nothing arrived on {node}, and {_NO_ECHO_MESSAGE}")

    async def _receives_retained(self, topic_filter: str, topic: str) -> bool:
        client = self._client
        async with client.connected():
            return not await client.subscribe(topic_filter) and await client.wait(lambda: topic in client.copies)

    async def wildcards(self) -> Finding:
        """Check that a subscription with a wildcard gets retained messages too."""
        check = "retained through wildcards"
        target = self._target
        if not self._broker_retains:
            return Finding(check, Result.NOT_TESTED, "no retained message was seen")
        topic = target.site.broadcast(Broadcast.NODE) if self.no_echo else target.scratch(_RETAINED_TOPIC_INDEX)
        if await self._receives_retained(f"{topic.rpartition('/')[0]}/+", topic):
            return Finding(check, Result.PASSED, "delivered")
        return Finding(check, Result.MISSING, "not delivered; members repeat their presence when their node connects")

    async def message_size(self) -> Finding:
        """Check that the broker accepts this member's largest message: one full chunk with its frame."""
        check = "message size"
        client = self._client
        size = self._client.config.chunk + FRAME_BYTES
        if self.no_echo is None:
            return self._to_finding(
                check, await self._echo(_ECHO_TOPIC_INDEX, size), f"{size} bytes were delivered", _SIZE_REMEDY
            )
        messages = [message for message in ignored_messages(self._target, size).items() if len(message[1]) == size]
        if not messages:
            return Finding(check, Result.NOT_TESTED, _NO_ECHO_MESSAGE)
        topic, payload = messages[0]
        async with client.connected():
            denied = await client.publish(topic, ignored_messages(self._target)[topic])
            rejection = denied or await client.publish(topic, payload)
        if denied is not None:
            return Finding(check, Result.NOT_TESTED, f"a small message fails too: {denied.text}")
        if rejection is None and not client.version5:
            return Finding(
                check, Result.NOT_TESTED, f"MQTT 3.1.1 also acknowledges dropped messages, and {_NO_ECHO_MESSAGE}"
            )
        return self._to_finding(check, rejection, f"{size} bytes were accepted", _SIZE_REMEDY)

    async def retained_size(self) -> Finding:
        """Check that a chunk of a model is retained."""
        check = "retained size"
        size = self._client.config.chunk
        if self.no_echo or not self._broker_retains:
            return Finding(
                check, Result.NOT_TESTED, _NO_ECHO_MESSAGE if self.no_echo else "no retained message was seen"
            )
        return self._to_finding(
            check, await self._echo(_LARGE_TOPIC_INDEX, size, retain=True), f"{size} bytes were retained", _SIZE_REMEDY
        )

    async def wills(self) -> Finding:
        """Check that a retained will is published when a connection breaks."""
        check = "wills"
        client = self._client
        topic = self._target.scratch(_WILL_TOPIC_INDEX)
        if self.no_echo or not self._broker_retains:
            return Finding(
                check,
                Result.NOT_TESTED,
                _NO_ECHO_MESSAGE if self.no_echo else "the fleet's wills require retained messages",
            )
        rejection = None
        try:
            async with client.connected(will=topic):
                pass
        except ConnectError as error:
            rejection = Rejection(str(error), error.code)
        async with client.connected():
            rejection = rejection or await client.subscribe(topic)
            if rejection is None and not await client.wait(lambda: topic in client.received):
                rejection = Rejection("the broker did not publish the will after the connection broke")
        return self._to_finding(
            check, rejection, "published after a broken connection", "Allow retained wills at QoS 1"
        )

    async def sessions(self) -> Finding:
        """Check that a session outlives its connection."""
        client = self._client
        # Connect with `resume`, because MQTT 3.1.1 discards a session that began with a clean start.
        async with client.connected(resume=True, keep=True):
            await client.subscribe(self._target.scratch(_ECHO_TOPIC_INDEX))
        async with client.connected(resume=True):
            rejection = None if client.session_present else Rejection("the broker did not keep the session")
        fix = "Allow persistent sessions, with an expiry of hours (Mosquitto: persistent_client_expiration)"
        return self._to_finding("persistent sessions", rejection, "the session was resumed", fix)

    async def rates(self) -> Finding:
        """Report whether the other checks have hit a rate limit."""
        if self._client.throttled is None:
            return Finding(
                "rates", Result.NOT_TESTED, "no quota was exceeded, but this check sends less traffic than a fleet"
            )
        return self._to_finding("rates", self._client.throttled, "", "")

    async def subscriptions(self) -> Finding:
        """Check that a connection may hold as many subscriptions as any role needs."""
        check = "subscriptions"
        client = self._client
        count = limits.MAX_SUBSCRIPTIONS
        filters = [self._target.scratch(_WILL_TOPIC_INDEX + 1 + index) for index in range(count)]
        async with client.connected():
            first = await client.subscribe(filters[0])
            rejection = first or await client.subscribe(*filters[1:])
        if first is not None:
            return Finding(check, Result.NOT_TESTED, f"even a single subscription fails: {first.text}")
        if rejection is not None:
            return Finding(check, Result.FAILED, rejection.text, f"Allow {count} subscriptions per client")
        return Finding(check, Result.PASSED, f"{count} were granted")
