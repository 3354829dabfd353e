"""What an MQTT session reports to monitoring."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True, kw_only=True)
class SessionStatistics:
    """Counters and state of a session.

    Attributes:
        connected: whether there is a connection now.
        version5: whether the connection uses MQTT 5.
        connects: connections made.
        failed_connects: attempts that failed.
        received: messages handled.
        dropped_qos0: QoS 0 messages dropped because the queue was full.
        malformed: messages whose topic is not text, or is outside of ``topic_prefix``.
        published: messages acknowledged by the broker.
        rejected: messages rejected by the broker.
        lost: publishes that ended in `SessionLostError`.
        pauses: times that reading stopped because the queue was full.
        queue_messages: messages waiting now.
        queue_bytes: payload bytes waiting now.
        queue_messages_high, queue_bytes_high: the peak values of ``queue_messages`` and ``queue_bytes``.
        awaiting: this client's messages that the broker has not acknowledged yet.
    """

    connected: bool = False
    version5: bool = False
    connects: int = 0
    failed_connects: int = 0
    received: int = 0
    dropped_qos0: int = 0
    malformed: int = 0
    published: int = 0
    rejected: int = 0
    lost: int = 0
    pauses: int = 0
    queue_messages: int = 0
    queue_messages_high: int = 0
    queue_bytes: int = 0
    queue_bytes_high: int = 0
    awaiting: int = 0
