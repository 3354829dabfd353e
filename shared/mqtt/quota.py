"""Keep a connection within its profile's quotas, and report and retry requests that the broker still rejects."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from fleetfed.shared.clock import format_time, unix_ms
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.errors import PACKET_TOO_LARGE_CODE, QUOTA_CODES, BrokerRejectedError, MessageTooLargeError

_log = logging.getLogger(__name__)

_USABLE_RATE_QUOTA_FRACTION: Final = 0.75
"""The client uses this share of a rate quota. The rest is headroom for packets that the network delivers in bursts, and
for the client's probes."""
MAX_REQUEST_ATTEMPTS: Final = 5
"""These attempts take 15 seconds. After them, the sender's own timer repeats the request."""
MAX_RETRY_PAUSE_SECONDS: Final = 8.0
"""The longest pause before retrying a request that exceeded a rate or count quota."""
_MAX_TOO_LARGE_PAUSE_SECONDS: Final = 60.0
_MAX_REQUESTS_AWAITING_RETRY: Final = 32
"""A broker may also reject a message because its receiver's queue is full. This limit keeps the retries to one stalled
member from filling the sender's window."""
_LOG_REPEAT_SECONDS: Final = 60.0
"""A rejection with the same reason code is logged at most this often."""


def interval_for_rate(rate: float) -> float:
    """Return the seconds between two events that keep well within ``rate`` per second."""
    return 1 / rate / _USABLE_RATE_QUOTA_FRACTION


def reconnect_pause(config: ConnectionConfig) -> float:
    """Return the minimum seconds between two connections. A broker's rate limits carry over across reconnects."""
    quotas = config.quotas
    return interval_for_rate(min(quotas.connects, quotas.subscribes, quotas.publishes))


def retry_pause(code: int, rejections: int) -> float:
    """Return the seconds until the next attempt.

    The pause grows longer for a size limit, because that rarely changes and each attempt sends the whole message.

    >>> [retry_pause(0x97, count) for count in (1, 2, 9)], retry_pause(0x95, 9)
    ([1.0, 2.0, 8.0], 60.0)
    """
    return min(
        2.0 ** min(rejections - 1, 6),
        _MAX_TOO_LARGE_PAUSE_SECONDS if code == PACKET_TOO_LARGE_CODE else MAX_RETRY_PAUSE_SECONDS,
    )


def remedy(config: ConnectionConfig, code: int) -> str:
    """Return the remedy for a rejection with one of the `QUOTA_CODES`."""
    text = f"Raise the broker's limit, or set [broker] profile (currently {config.profile})"
    return (
        f"{text}, or lower chunk_kib (at the coordinator, for model chunks)" if code == PACKET_TOO_LARGE_CODE else text
    )


class Pacer:
    """Delays the packets of one client, so that they stay within the quotas. Each kind of packet keeps its order.

    Without a profile nothing waits, and no call yields to the event loop.

    Args:
        config: the configuration that names the profile.
        lost: a future that completes when the connection is gone, which ends all delays.
    """

    def __init__(self, config: ConnectionConfig, lost: asyncio.Future[str] | None = None) -> None:
        self._lost = lost
        self._profile = config.profile
        self._quotas = config.quotas
        self._publishing, self._subscribing = asyncio.Lock(), asyncio.Lock()
        self._publish_at = self._subscribe_at = 0.0
        self._retain_at: dict[str, float] = {}
        self._unconfirmed = 0
        self._confirmed = asyncio.Event()

    @contextlib.asynccontextmanager
    async def publishing(self, topic: str, size: int, *, retain: bool = False) -> AsyncIterator[None]:
        """Wait until a payload of ``size`` bytes may be sent. Publish and await the acknowledgment in the block.

        Raises:
            MessageTooLargeError: the payload exceeds the profile's size limit.
        """
        quotas = self._quotas
        if size > (max_bytes := quotas.max_payload_bytes(retain=retain)):
            raise MessageTooLargeError(topic, size, int(max_bytes), f"profile {self._profile}")
        async with self._publishing:
            while self._unconfirmed and self._unconfirmed + size > quotas.unconfirmed:
                self._confirmed.clear()
                await self._confirmed.wait()
            await self._sleep_until(max(self._publish_at, self._retain_at.get(topic, 0.0) if retain else 0.0))
            now = time.monotonic()
            self._publish_at = now + max(
                interval_for_rate(quotas.publishes), size * interval_for_rate(quotas.bandwidth)
            )
            if retain and math.isfinite(quotas.retained_per_topic):
                self._retain_at = {
                    other_topic: allowed_at for other_topic, allowed_at in self._retain_at.items() if allowed_at > now
                }
                self._retain_at[topic] = now + interval_for_rate(quotas.retained_per_topic)
            self._unconfirmed += size
        try:
            yield
        finally:
            self._unconfirmed -= size
            self._confirmed.set()

    async def subscribing(self) -> None:
        """Wait until a SUBSCRIBE or UNSUBSCRIBE may be sent."""
        async with self._subscribing:
            await self._sleep_until(self._subscribe_at)
            self._subscribe_at = time.monotonic() + interval_for_rate(self._quotas.subscribes)

    async def _sleep_until(self, moment: float) -> None:
        await _sleep(moment - time.monotonic(), self._lost)


async def _sleep(seconds: float, lost: asyncio.Future[str] | None) -> None:
    if seconds > 0:
        await (asyncio.sleep(seconds) if lost is None else asyncio.wait((lost,), timeout=seconds))


class QuotaRejections:
    """Counts, logs and retries one client's requests that the broker rejects because of a quota.

    Args:
        config: the client's configuration.
        on_change: called when a rejection is logged.
    """

    def __init__(self, config: ConnectionConfig, on_change: Callable[[], None] | None = None) -> None:
        self._config = config
        self._on_change = on_change
        self._count = self._awaiting_retry = 0
        self._last_rejection = ""
        self._logged_at: dict[int, float] = {}

    def rejected(self, code: int | None, description: object) -> bool:
        """Record a rejection if its reason code is for a quota, and return whether it is."""
        if code not in QUOTA_CODES:
            return False
        text = f"{description}. {remedy(self._config, code)}"
        now = time.monotonic()
        self._count += 1
        self._last_rejection = f"{format_time(unix_ms())}: {text}"
        if now - self._logged_at.get(code, -math.inf) >= _LOG_REPEAT_SECONDS:
            self._logged_at[code] = now
            _log.warning("%s: %s", self._config.client_id, text)
            if self._on_change is not None:
                self._on_change()
        return True

    async def retry(
        self,
        request: Callable[[], Awaitable[None]],
        lost: asyncio.Future[str] | None = None,
        *,
        attempts: float = MAX_REQUEST_ATTEMPTS,
    ) -> None:
        """Make a request, and retry after a pause while a quota rejects it. A pause ends early if ``lost`` completes.

        Raises:
            BrokerRejectedError: the last of the ``attempts`` was rejected, or another attempt cannot succeed.
        """
        for rejections in itertools.count(1):
            try:
                await request()
                return
            except BrokerRejectedError as error:
                is_retryable = self.rejected(error.code, error) and not isinstance(error, MessageTooLargeError)
                if not is_retryable or rejections >= attempts or self._awaiting_retry >= _MAX_REQUESTS_AWAITING_RETRY:
                    raise
                self._awaiting_retry += 1
                try:
                    await _sleep(retry_pause(error.code, rejections), lost)
                finally:
                    self._awaiting_retry -= 1

    def status(self) -> str:
        """Return the number of rejections and the last one, for a status; empty if there was none."""
        return f"{self._count} rejected, most recently at {self._last_rejection}" if self._count else ""
