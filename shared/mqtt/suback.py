"""Send a SUBSCRIBE, check the broker's SUBACK, and retry the filters that timed out inside the broker.

MQTT 3.1.1 reports all failures with the same code, so only the timing tells them apart. An access list denies a filter
at once. A NATS cluster that has lost a node fails some filters at random, after a timeout of four seconds. Reconnecting
does not help, because a new connection needs all of its filters to succeed together.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from fleetfed.shared.mqtt.errors import SubscribeRejectedError
from fleetfed.shared.mqtt.quota import Pacer
from fleetfed.shared.mqtt.reasons import ReasonCode

_log = logging.getLogger(__name__)

MIN_SECONDS_TO_TREAT_AS_TIMEOUT: Final = 2.0
"""A failure without a reason that takes this long counts as a timeout. Retries are therefore at least this far apart.
On a slow link, a denial can take as long, and is retried too."""
MAX_ATTEMPTS_PER_FILTER: Final = 8


async def subscribe_with_retries(
    send: Callable[[Sequence[str]], Awaitable[Sequence[int]]],
    filters: Sequence[str],
    pacer: Pacer,
    is_wanted: Callable[[str], bool],
    attempts: int = MAX_ATTEMPTS_PER_FILTER,
) -> None:
    """Return when the broker has granted every filter that is still wanted.

    Args:
        send: sends one SUBSCRIBE, and returns the reason codes of its SUBACK.
        filters: the topic filters, which must fit into one SUBSCRIBE.
        pacer: delays each attempt.
        is_wanted: checked before each attempt, so that a retry does not undo an UNSUBSCRIBE.
        attempts: the maximum number of attempts for each filter.

    Raises:
        SubscribeRejectedError: the broker denied a filter, or the last attempt failed.
    """
    for attempt in range(1, attempts + 1):
        filters = [topic_filter for topic_filter in filters if is_wanted(topic_filter)]
        if not filters:
            return
        await pacer.subscribing()
        began = time.monotonic()
        codes = dict(zip(filters, await send(filters), strict=False))
        may_retry = attempt < attempts and time.monotonic() - began >= MIN_SECONDS_TO_TREAT_AS_TIMEOUT
        failed = []
        for topic_filter in filters:
            code = codes.get(topic_filter, ReasonCode.UNSPECIFIED)
            if code == ReasonCode.UNSPECIFIED and may_retry:
                _log.info("the subscription to %s failed (attempt %d of %d)", topic_filter, attempt, attempts)
                failed.append(topic_filter)
            elif code >= ReasonCode.UNSPECIFIED:
                raise SubscribeRejectedError(topic_filter, code)
        filters = failed
