"""Distinguish a slow link from a lost message, using a request that every MQTT client and broker supports.

A connection delivers its bytes in order, in both directions. So the answer to a request arrives after everything that
either side had sent before. While bytes are in flight, the answer is late, and nothing needs to be sent again. A prompt
answer shows that the link is idle: anything that has not arrived by then is lost. Keep-alive ends a dead connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Collection
from typing import Any, Final, Protocol

from fleetfed.shared.mqtt.errors import SessionLostError

_UNUSED_TOPIC_FILTER: Final = "ff1/probe"
_MAX_IDLE_LINK_ROUND_TRIP_SECONDS: Final = 2.5
"""A link that answers a probe within this time is idle."""


class Link(Protocol):
    """The part of an MQTT session that a probe uses."""

    async def unsubscribe(self, filters: list[str]) -> None: ...  # noqa: D102


async def probe(link: Link) -> None:
    """Return once the bytes that are on the link now have arrived, in both directions.

    Raises:
        SessionLostError: there is no connection, or it ended first.
    """
    await link.unsubscribe([_UNUSED_TOPIC_FILTER])


async def wait_while_busy(link: Link, futures: Collection[asyncio.Future[Any]], seconds: float) -> bool:
    """Wait until one of the futures is done; return whether one is.

    The link is probed every ``seconds``, and the wait ends early if the link is idle or lost.
    """
    idle_response_seconds = _MAX_IDLE_LINK_ROUND_TRIP_SECONDS
    while not (await asyncio.wait(futures, timeout=seconds, return_when=asyncio.FIRST_COMPLETED))[0]:
        began = time.monotonic()
        with contextlib.suppress(SessionLostError):
            await probe(link)
            if time.monotonic() - began > idle_response_seconds:
                # A link that never answers promptly must not block the caller forever.
                idle_response_seconds *= 2
                continue
        return any(future.done() for future in futures)
    return True
