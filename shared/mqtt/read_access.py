"""Detect that a broker may have withheld retained messages, because its access list did not include the client yet.

Mosquitto grants every subscription, and checks the access list only at delivery. It does not send the retained messages
later, when a new list includes the client. This can happen to a new member, because brokers reload their lists only
periodically.

If the broker rejects the client's presence, the client reconnects. But the new list can also arrive between the first
SUBSCRIBE and the presence, and then nothing is rejected. So after its first accepted presence, a client subscribes
again, unless a message has confirmed that it could read in time. One message counts for all filters. No I/O.
"""

from __future__ import annotations

from collections.abc import Sequence

from paho.mqtt.client import topic_matches_sub


class ReadAccess:
    """Looks for evidence that the broker let the client read from a connection's first SUBSCRIBE on.

    Attributes:
        is_confirmed: whether a message has arrived before the first SUBACK, or as a retained answer to that SUBSCRIBE.
    """

    def __init__(self) -> None:
        self.is_confirmed = False
        self._first_filters: set[str] | None = None
        self._has_suback = False

    def subscribing(self, filters: Sequence[str]) -> None:
        """Record the filters of one SUBSCRIBE packet."""
        if self._first_filters is None:
            self._first_filters = set(filters)
        else:
            # From now on, a retained message for these filters may be the answer to this later packet.
            self._first_filters.difference_update(filters)

    def subscribed(self) -> None:
        """Record a SUBACK."""
        self._has_suback = True

    def received(self, topic: str, *, retained: bool) -> None:
        """Record a message, in the order in which it arrived."""
        if not self._has_suback:
            # This is the backlog of a kept session, which may delay the retained messages until after the presence.
            self.is_confirmed = True
        elif retained and not self.is_confirmed:
            self.is_confirmed = any(topic_matches_sub(each, topic) for each in self._first_filters or ())
