"""Publish a task's status and events as JSON. Both derive from the replies that a viewer gets."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.control.releases import ReleaseCommands
from fleetfed.cloud_coordinator.coordinator.control.status import StatusReporter
from fleetfed.cloud_coordinator.coordinator.engine.redaction import without_counts
from fleetfed.cloud_coordinator.coordinator.publishing.outbox import Outgoing
from fleetfed.shared.control.json_messages import EventKind, JsonEvent, encode
from fleetfed.shared.control.replies import ReleaseRow, RoundRow, RoundStatus
from fleetfed.shared.wire.tasks import DEFAULT_TASK_NAME
from fleetfed.shared.wire.topics import JsonTopic


class JsonFeed:
    """Publishes changes. Rounds and releases that predate this object produce no events."""

    def __init__(self, context: Context, status: StatusReporter, releases: ReleaseCommands) -> None:
        self._context = context
        self._status = status
        self._releases = releases
        self._task = context.task or DEFAULT_TASK_NAME
        self._retained = b""
        self._round = max((record.number for record in status.archive.history), default=0)
        self._warnings: tuple[str, ...] = ()
        self._release_log = releases.registry.releases
        self._release_states = set(map(_state, releases.rows().releases))
        self._cleared = False

    def publish(self) -> None:
        """Publish the retained status if it has changed, and the events since the last call."""
        # After a failed transaction, the state in memory differs from the database and must not be published.
        if self._cleared or self._context.outbox.broken:
            return
        status = without_counts(self._status.full())
        # Include only the last round, because every change resends the whole message.
        if (payload := encode(replace(status, history=status.history[-1:]))) != self._retained:
            self._retained = payload
            self._send(JsonTopic.STATUS, payload)
        event = partial(JsonEvent, task=self._task, time=self._context.clock())
        for new_event in (
            *(event(event=EventKind.ROUND, round=row) for row in self._new_rounds(status)),
            *(event(event=EventKind.RELEASE, release=row) for row in self._new_releases()),
            *(event(event=EventKind.WARNING, warning=text) for text in self._new_warnings(status)),
        ):
            self._send(JsonTopic.EVENT, encode(new_event))

    def clear(self) -> None:
        """Delete the retained status of a removed task, and publish nothing more."""
        self._cleared = True
        self._send(JsonTopic.STATUS, b"")

    def _new_rounds(self, status: RoundStatus) -> list[RoundRow]:
        rows = [row for row in status.history if row.round > self._round]
        self._round = rows[-1].round if rows else self._round
        return rows

    def _new_releases(self) -> list[ReleaseRow]:
        if (log := self._releases.registry.releases) is self._release_log:
            return []
        rows = without_counts(self._releases.rows()).releases
        previous_states = self._release_states
        self._release_log, self._release_states = log, set(map(_state, rows))
        return [row for row in reversed(rows) if _state(row) not in previous_states]

    def _new_warnings(self, status: RoundStatus) -> list[str]:
        previous_warnings = self._warnings
        self._warnings = (*status.warnings, *status.trust.warnings, *status.policy_gaps)
        return [warning for warning in self._warnings if warning not in previous_warnings]

    def _send(self, kind: JsonTopic, payload: bytes) -> None:
        topic = self._context.outbox.topics.json(self._task, kind)
        self._context.outbox.send(
            Outgoing(topic=topic, payload=payload, retain=kind is JsonTopic.STATUS, verbatim=True)
        )


def _state(row: ReleaseRow) -> tuple[object, ...]:
    return row.version, row.state, row.decided, row.fraction
