"""Publish the gateway's own presence, to its site and to the tier above."""

from __future__ import annotations

import asyncio

from fleetfed.shared.mqtt.task_session import TaskSession
from fleetfed.shared.node.presence import OwnPresence
from fleetfed.shared.node.unknown_fields import UnknownFields
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.topics import Broadcast, MemberKind, SiteTopics, Verb


class Announcer:
    """Keeps the gateway's retained presence current, at its site and upstream.

    Args:
        presence: makes the payloads.
        unknown_fields: the required fields that this software version does not understand, which the presence reports.
        below, above: the sessions with the site and with the tier above. They may be the same.
        site, upstream: the topics of the gateway's site and of the upstream site.

    Attributes:
        site_connected: set by the first connection to the site. Until then, the gateway is not ready for a round.
    """

    def __init__(
        self,
        presence: OwnPresence,
        unknown_fields: UnknownFields,
        *,
        below: TaskSession,
        above: TaskSession,
        site: SiteTopics,
        upstream: SiteTopics,
    ) -> None:
        self.presence = presence
        self.site_connected = asyncio.Event()
        self._unknown_fields = unknown_fields
        self._announced_unknown = ("", "")
        self._below = below
        self._above = above
        self._site_topic = site.broadcast(Broadcast.NODE)
        self._upstream_topic = upstream.up(MemberKind.GATEWAY, presence.certificate.id, Verb.STATE)

    def announce_to_site(self) -> None:
        """Tell the site that this gateway is ready."""
        self._below.retain(self._site_topic, self.presence.for_state(MemberState.READY))

    def announce_upstream(self) -> None:
        """Tell the tier above that this gateway is ready."""
        self._above.retain(self._upstream_topic, self.presence.ready)

    def repeat_upstream(self) -> bool:
        """Announce again if the gateway is connected and ready; return whether it did."""
        if not self._above.connected or not self.site_connected.is_set():
            return False
        self.announce_upstream()
        return True

    def announce_unknown(self) -> bool:
        """Announce upstream again if the unknown required fields have changed; return whether a presence was sent."""
        current = self._unknown_fields.blocking, self._unknown_fields.reported
        if current == self._announced_unknown:
            return False
        self._announced_unknown = current
        return self.repeat_upstream()

    async def say_goodbye(self, state: MemberState) -> None:
        """Publish the last presence on both sides. A side without a connection gets the will instead."""
        last_presence = self.presence.for_state(state)
        if self._below is self._above:
            # A shared session sends its goodbye only on the upstream topic, so publish one for the site too.
            self._below.retain(self._site_topic, last_presence)
        goodbyes = [session.say_goodbye(last_presence) for session in {self._below, self._above}]
        await asyncio.gather(*goodbyes, return_exceptions=True)
