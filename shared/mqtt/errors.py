"""Errors of an MQTT session.

::

    FleetFedError
    ├── SessionLostError         the connection ended before the broker confirmed; repeat the request if still needed
    └── BrokerRejectedError       the broker rejected the request; has the reason code
        ├── PublishRejectedError
        │   └── MessageTooLargeError
        └── SubscribeRejectedError
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.mqtt.reasons import ReasonCode

PACKET_TOO_LARGE_CODE: Final = 0x95
QUOTA_CODES: Final = {PACKET_TOO_LARGE_CODE: "packet too large", 0x96: "message rate too high", 0x97: "quota exceeded"}
"""Reason codes with which a broker names one of its limits."""


class SessionLostError(FleetFedError):
    """The connection ended before the broker's acknowledgment.

    The broker may or may not have the message. Nothing is resent automatically. A caller that still needs it
    republishes it after the next connect, and receivers deduplicate.
    """


class BrokerRejectedError(FleetFedError):
    """The broker rejected a request.

    Attributes:
        topic: the topic or filter.
        code: the MQTT 5 reason code, 0x80 or above.
    """

    def __init__(self, topic: str, code: int) -> None:
        self.topic = topic
        self.code = code
        super().__init__(topic, code)

    def __str__(self) -> str:
        return f"{self.topic}: rejected with reason code 0x{self.code:02x}" + (
            f" ({QUOTA_CODES[self.code]})" if self.code in QUOTA_CODES else ""
        )


class PublishRejectedError(BrokerRejectedError):
    """The broker rejected this message. An MQTT 3.1.1 broker cannot report that, and acknowledges it instead."""


class MessageTooLargeError(PublishRejectedError):
    """The message was not sent, because it is known to be too large.

    Args:
        topic: the topic of the message.
        size: the payload size in bytes.
        max_size: the largest allowed payload size in bytes.
        limit_source: what imposes the limit, such as the profile.
    """

    def __init__(self, topic: str, size: int, max_size: int, limit_source: str) -> None:
        super().__init__(topic, PACKET_TOO_LARGE_CODE)
        self._detail = f"the message is {size} bytes, but {limit_source} allows {max_size}"

    def __str__(self) -> str:
        return f"{self.topic}: not sent: {self._detail}"


class SubscribeRejectedError(BrokerRejectedError):
    """The broker rejected this filter.

    Many brokers accept a forbidden filter and then deliver nothing, so the absence of this error does not prove access.
    """


def check_granted(filters: Sequence[str], codes: Sequence[int]) -> None:
    """Check the reason codes of a SUBACK, which has one for each filter of its SUBSCRIBE.

    Raises:
        SubscribeRejectedError: the broker rejected a filter, or gave it no code.
    """
    for index, topic_filter in enumerate(filters):
        code = codes[index] if index < len(codes) else ReasonCode.UNSPECIFIED
        if code >= ReasonCode.UNSPECIFIED:
            raise SubscribeRejectedError(topic_filter, code)
