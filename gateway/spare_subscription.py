"""Share the last free MQTT subscription of a gateway that serves both of its sites over one connection.

Such a gateway has nine permanent subscriptions, and `limits.MAX_SUBSCRIPTIONS` leaves it one more. The quarantine list
has it at the start, so the list arrives before the plan that names it. A download takes it over for one chunk at a
time. The list gets it back whenever a plan waits for another list, and the download pauses meanwhile.
"""

from __future__ import annotations

import asyncio
import logging

from fleetfed.shared.mqtt.errors import SessionLostError, SubscribeRejectedError
from fleetfed.shared.mqtt.task_session import TaskSession

_log = logging.getLogger(__name__)


class SpareSubscription:
    """Lends the quarantine list's subscription to the relay, for which it is the upstream connection.

    Args:
        session: the session, which starts with a subscription to ``quarantine``.
        quarantine: topic of the list.
    """

    def __init__(self, session: TaskSession, quarantine: str) -> None:
        self._session = session
        self._quarantine = self._held = quarantine
        self._chunk = ""
        self._quarantine_wanted = False
        self._changed = asyncio.Event()

    def want_quarantine(self, wanted: bool) -> None:
        """Set whether a plan waits for its quarantine list."""
        if wanted != self._quarantine_wanted:
            self._quarantine_wanted = wanted
            self._changed.set()

    async def subscribe(self, filters: list[str]) -> None:
        """Subscribe to one chunk soon, even if there is a subscription: the broker then sends it again."""
        (self._chunk,) = filters
        self._changed.set()

    async def unsubscribe(self, filters: list[str]) -> None:
        """Unsubscribe at once.

        Raises:
            SessionLostError: as `Session.unsubscribe`.
        """
        if self._chunk in filters:
            self._chunk = ""
        if self._held in filters:
            self._held = ""
        await self._session.unsubscribe(filters)

    async def run(self) -> None:
        """Move the subscription to the topic that needs it, until cancelled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            wanted = self._quarantine if self._quarantine_wanted else self._chunk
            if not wanted or wanted == self._held == self._quarantine:
                continue
            try:
                if self._held in ("", wanted):
                    self._held = wanted
                    await self._session.subscribe([wanted])
                else:
                    old, self._held = self._held, ""
                    # Another topic may be wanted by the time that the broker answers.
                    self._changed.set()
                    await self._session.unsubscribe([old])
            except SessionLostError:
                _log.debug("the session changes the subscription with its next connection")
            except SubscribeRejectedError as error:
                self._held = ""
                _log.error("%s", error)
