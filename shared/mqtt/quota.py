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
from fleetfed.shared.mqtt.errors import QUOTA_CODES, TOO_LARGE, BrokerRejectedError, MessageTooLargeError

_log = logging.getLogger(__name__)

_SHARE: Final = 0.75
"""Share of a rate that is used. The rest is for packets that the network bunches, and for the client's own probes."""
ATTEMPTS: Final = 5
"""Attempts of a request, within 15 seconds. After them the sender's own timer repeats it."""
LONGEST_PAUSE: Final = 8.0
"""Most seconds between two attempts that are rejected for a rate or a count."""
_LONGEST_PAUSE_TOO_LARGE: Final = 60.0
_MAX_PAUSING: Final = 32
"""Requests that wait for another attempt at a time. A broker may also reject a message because its receiver's queue is
full, and the messages to one stalled member must not fill their sender's window."""
_REPEAT: Final = 60.0
"""Seconds until a rejection with the same reason code is logged again."""


def spacing(rate: float) -> float:
    """Return the seconds between two events that keep well within ``rate`` per second."""
    return 1 / rate / _SHARE


def reconnect_pause(config: ConnectionConfig) -> float:
    """Return the minimum seconds between two connections. A broker's rates span the connections of a session."""
    quotas = config.quotas
    return spacing(min(quotas.connects, quotas.subscribes, quotas.publishes))


def retry_pause(code: int, rejections: int) -> float:
    """Return the seconds until the next attempt. A size limit rarely changes, and each attempt costs the whole message.

    >>> [retry_pause(0x97, count) for count in (1, 2, 9)], retry_pause(0x95, 9)
    ([1.0, 2.0, 8.0], 60.0)
    """
    return min(2.0 ** min(rejections - 1, 6), _LONGEST_PAUSE_TOO_LARGE if code == TOO_LARGE else LONGEST_PAUSE)


def remedy(config: ConnectionConfig, code: int) -> str:
    """Return the remedy for a rejection with one of the `QUOTA_CODES`."""
    text = f"Raise the broker's limit, or set [broker] profile (currently {config.profile})"
    return f"{text}, or lower chunk_kib (at the coordinator, for model chunks)" if code == TOO_LARGE else text


class Pacer:
    """Delays the packets of one client, so that they stay within the quotas. Each kind is sent in order.

    Without a profile nothing waits, and no call yields to the event loop.

    Args:
        config: the configuration that names the profile.
        lost: ends all waiting when it is done, since the connection is gone.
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
        """Wait until a payload of ``size`` bytes may be sent. Publish it and await the acknowledgment inside.

        Raises:
            MessageTooLargeError: the profile does not allow it.
        """
        quotas = self._quotas
        if size > (largest := quotas.largest(retain=retain)):
            raise MessageTooLargeError(topic, size, int(largest), f"profile {self._profile}")
        async with self._publishing:
            while self._unconfirmed and self._unconfirmed + size > quotas.unconfirmed:
                self._confirmed.clear()
                await self._confirmed.wait()
            await self._sleep_until(max(self._publish_at, self._retain_at.get(topic, 0.0) if retain else 0.0))
            now = time.monotonic()
            self._publish_at = now + max(spacing(quotas.publishes), size * spacing(quotas.bandwidth))
            if retain and math.isfinite(quotas.retained_per_topic):
                self._retain_at = {each: at for each, at in self._retain_at.items() if at > now}
                self._retain_at[topic] = now + spacing(quotas.retained_per_topic)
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
            self._subscribe_at = time.monotonic() + spacing(self._quotas.subscribes)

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
        self._count = self._pausing = 0
        self._last = ""
        self._logged: dict[int, float] = {}

    def rejected(self, code: int | None, what: object) -> bool:
        """Record a rejection, which ``what`` describes, if its reason code is a quota's; return whether it is."""
        if code not in QUOTA_CODES:
            return False
        text = f"{what}. {remedy(self._config, code)}"
        now = time.monotonic()
        self._count += 1
        self._last = f"{format_time(unix_ms())}: {text}"
        if now - self._logged.get(code, -math.inf) >= _REPEAT:
            self._logged[code] = now
            _log.warning("%s: %s", self._config.client_id, text)
            if self._on_change is not None:
                self._on_change()
        return True

    async def retry(
        self,
        request: Callable[[], Awaitable[None]],
        lost: asyncio.Future[str] | None = None,
        *,
        attempts: float = ATTEMPTS,
    ) -> None:
        """Make a request, and retry after a pause while a quota rejects it. ``lost`` ends a pause.

        Raises:
            BrokerRejectedError: the last of the ``attempts`` was rejected, or another attempt cannot succeed.
        """
        for rejections in itertools.count(1):
            try:
                await request()
                return
            except BrokerRejectedError as error:
                again = self.rejected(error.code, error) and not isinstance(error, MessageTooLargeError)
                if not again or rejections >= attempts or self._pausing >= _MAX_PAUSING:
                    raise
                self._pausing += 1
                try:
                    await _sleep(retry_pause(error.code, rejections), lost)
                finally:
                    self._pausing -= 1

    def status(self) -> str:
        """Return the number of rejections and the last one, for a status; empty if there was none."""
        return f"{self._count} rejected, most recently at {self._last}" if self._count else ""
