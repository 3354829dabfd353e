"""Publish the device's messages over its MQTT session, and subscribe to the chunks of model files."""

from __future__ import annotations

from fleetfed.device.link.session import DeviceSession, PublishDone
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import Need
from fleetfed.shared.wire.topics import MemberKind, SiteTopics, Verb


class Sender:
    """Publishes messages, and subscribes to chunks of the model's files.

    Nothing here is durable or repeated. A disconnect discards everything that is unacknowledged, and the state machine
    resends what is still needed.

    Args:
        session: the MQTT session, which the caller starts.
        topics: the topics of the device's site.
        device: this device's id.

    Attributes:
        online: whether there is a connection.
        rejected: the number of messages that the broker has rejected since the start.
    """

    def __init__(self, session: DeviceSession, topics: SiteTopics, device: str) -> None:
        self._session = session
        self._topics = topics
        self._device = device
        self.online = False
        self.rejected = 0

    def send(self, verb: Verb, payload: bytes, *, qos: int = 1, retain: bool = False) -> int | None:
        """Publish one message and return its token. Without a connection, discard it and return None."""
        if not self.online:
            return None
        topic = self._topics.up(MemberKind.DEVICE, self._device, verb)
        return self._session.publish(topic, payload, qos=qos, retain=retain)

    def probe(self, sent: Milliseconds) -> None:
        """Probe the link, as `DeviceSession.probe`."""
        self._session.probe(sent)

    def subscribe_chunk(self, digest: bytes, index: int) -> None:
        """Subscribe to a chunk of an object, even if already subscribed: the broker then sends the chunk again."""
        self._session.subscribe(self._topics.blob(digest, index))

    def unsubscribe_chunk(self, digest: bytes, index: int) -> None:
        """End the subscription to a chunk."""
        self._session.unsubscribe(self._topics.blob(digest, index))

    def request_chunks(self, digest: bytes, missing: tuple[int, ...]) -> None:
        """Ask the gateway to publish chunks again."""
        self.send(Verb.NEED, codec.encode(Need(digest=digest, missing=missing)))

    def on_publish_done(self, event: PublishDone) -> None:
        """Count a message that the broker rejected."""
        if event.rejected_code is not None:
            self.rejected += 1
