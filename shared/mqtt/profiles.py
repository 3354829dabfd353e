"""The documented quotas of managed brokers, which ``[broker] profile`` selects.

The figures come from the vendors' pages that `docs/how-to/brokers.md` lists; none was measured on a real service. Where
a vendor's plans or documents differ, the profile has the strictest figure, and a KB counts as 1,000 bytes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from fleetfed.shared.wire import limits


class Profile(StrEnum):
    """A managed broker whose quotas a member stays within."""

    NONE = "none"
    AWS_IOT = "aws-iot"
    AZURE_EVENT_GRID = "azure-event-grid"
    EMQX = "emqx"
    HIVEMQ = "hivemq"


@dataclass(frozen=True, slots=True, kw_only=True)
class Quotas:
    """A broker's limits for one connection. The defaults are unlimited.

    Attributes:
        chunk: maximum bytes of data in a chunk. A chunk of this size, with its framing, fits in a retained message.
        message: maximum payload size in bytes.
        retained: maximum payload size of a retained message, in bytes.
        publishes: messages per second.
        bandwidth: payload bytes per second.
        unconfirmed: payload bytes that may wait for the broker's acknowledgment.
        retained_per_topic: retained messages per second on one topic.
        subscribes: SUBSCRIBE and UNSUBSCRIBE packets per second.
        connects: connections per second with one client id.
        levels: maximum number of levels in a topic.
        min_keepalive: minimum keepalive in seconds. A shorter setting is clamped.
        max_session_expiry: maximum session expiry in seconds. A longer setting is clamped.
    """

    chunk: int = limits.CHUNK_DATA_BYTES
    message: float = math.inf
    retained: float = math.inf
    publishes: float = math.inf
    bandwidth: float = math.inf
    unconfirmed: float = math.inf
    retained_per_topic: float = math.inf
    subscribes: float = math.inf
    connects: float = math.inf
    levels: int = 1 << 16
    min_keepalive: int = 0
    max_session_expiry: int = (1 << 32) - 1

    def max_payload_bytes(self, *, retain: bool) -> float:
        """Return the size limit of a payload."""
        return min(self.message, self.retained) if retain else self.message


QUOTAS: Final = {
    Profile.NONE: Quotas(),
    # https://docs.aws.amazon.com/general/latest/gr/iot-core.html#message-broker-limits
    Profile.AWS_IOT: Quotas(
        message=128_000,
        publishes=100,
        bandwidth=512_000,
        retained_per_topic=1,
        connects=1,
        levels=8,
        min_keepalive=30,
        max_session_expiry=7 * 86400,
    ),
    # https://learn.microsoft.com/azure/event-grid/quotas-limits and .../mqtt-retain
    Profile.AZURE_EVENT_GRID: Quotas(
        chunk=60 * limits.KIB,
        message=512_000,
        retained=64_000,
        publishes=100,
        bandwidth=1_000_000,
        unconfirmed=64_000,
        subscribes=5,
        levels=8,
        max_session_expiry=8 * 3600,
    ),
    # https://docs.emqx.com/en/cloud/latest/create/restriction.html: the size limit is from the Premium plan, and the
    # other limits are from the Serverless plan.
    Profile.EMQX: Quotas(chunk=96 * limits.KIB, message=100_000, publishes=10, levels=10),
    # https://www.hivemq.com/pricing/
    Profile.HIVEMQ: Quotas(message=5_000_000),
}
