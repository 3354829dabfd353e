"""A member's own presence: the payloads of its state topic."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from dataclasses import replace

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.node.fleet_clock import FleetClock
from fleetfed.shared.node.unknown_fields import UnknownFields
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.version import TOO_OLD_PROBLEM
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import MemberState, Presence


class OwnPresence:
    """Builder of the payloads for a member's state topic.

    Args:
        certificate: the member's certificate.
        clock: the member's clock.
        software: name and version of its software.
        labels: the device's labels.
        redact: removes from each presence what the member may not reveal.
        unknown: tracks the message fields that the member's software is too old to understand.

    Attributes:
        certificate: the current certificate. Replace it when it is renewed.
        problem: why the member cannot take part although it is connected. Rounds do not wait for such a member.
        resting: the unmet condition that makes a device rest; empty if it is not resting.
        not_ready: a `NotReadyCause`, or empty. It is announced unless one of the two above is.
        held_back: why applications on a device do not get its latest model.
        failure, failure_round, work_time, transfer, transfer_percent, skipped, unusable, release: as in `MemberStatus`.
        node_serial, on_demand, tasks: as in `Presence`.
    """

    def __init__(
        self,
        certificate: Certificate,
        clock: FleetClock,
        *,
        software: str,
        labels: Mapping[str, str] | None = None,
        redact: Callable[[Presence], Presence] = lambda presence: presence,
        unknown: UnknownFields | None = None,
    ) -> None:
        self.certificate = certificate
        self.problem = ""
        self.resting = ""
        self.not_ready = ""
        self.held_back = ""
        self.release = 0
        self.failure = ""
        self.failure_round = 0
        self.work_time = 0
        self.skipped = ""
        self.unusable = 0
        self.transfer = ""
        self.transfer_percent = 0
        self.node_serial = 0
        self.on_demand = False
        self.tasks: tuple[str, ...] = ()
        self._clock = clock
        self._redact = redact
        self._unknown = unknown
        self._software = software[:100]
        self._labels = dict(labels or {})
        self._session = secrets.randbits(62)
        self._connection_number = 0

    def will(self) -> bytes:
        """Return the last will for the next connection attempt. Later presences make earlier wills stale."""
        self._connection_number += 1
        return self._encode(MemberState.LOST, since=0)

    def ready(self) -> bytes:
        """Return the presence of a connected member; a node whose clock differs answers this payload (`FleetClock`)."""
        state = MemberState.NOT_READY if self._problem else MemberState.RESTING if self.resting else MemberState.READY
        payload = self._encode(state, since=self._clock(), problem=self._problem or self.resting or self.not_ready)
        self._clock.presence_sent(payload)
        return payload

    def for_state(self, state: MemberState) -> bytes:
        """Return the presence for another state; no node answers it."""
        return self._encode(state, since=self._clock())

    def content(self) -> Presence:
        """Return the presence with a fixed state and time, so that callers can compare it to detect changes."""
        return self._build(MemberState.READY, since=0, problem=self._problem or self.resting or self.not_ready)

    @property
    def _problem(self) -> str:
        return TOO_OLD_PROBLEM if self._unknown and self._unknown.blocking else self.problem

    def _encode(self, state: MemberState, *, since: Milliseconds, problem: str = "") -> bytes:
        return codec.encode(self._build(state, since=since, problem=problem))

    def _build(self, state: MemberState, *, since: Milliseconds, problem: str) -> Presence:
        connected = state in (MemberState.READY, MemberState.RESTING, MemberState.NOT_READY)
        presence = Presence(
            state=state,
            session=self._session,
            connection=self._connection_number,
            since=since,
            software=self._software,
            labels=self._labels,
            serial=self.certificate.serial,
            until=self.certificate.not_after,
            clock_offset=self._clock.offset,
            problem=problem,
            held_back=self.held_back,
            release=self.release,
            failure=self.failure,
            failure_round=self.failure_round,
            skipped=self.skipped,
            unusable=self.unusable,
            too_old=self._unknown.reported if self._unknown else "",
            work_time=self.work_time,
            transfer=self.transfer,
            transfer_percent=self.transfer_percent,
            node_serial=self.node_serial,
            on_demand=self.on_demand,
            tasks=self.tasks,
        )
        if not connected:
            presence = replace(presence, transfer="", transfer_percent=0)
        if state is MemberState.LOST:
            # A will is fixed when the connection begins, so these fields could be outdated when it is published.
            presence = replace(presence, held_back="", release=0, skipped="", unusable=0)
        return self._redact(presence)
