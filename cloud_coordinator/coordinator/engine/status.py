"""Publish the coordinator's signed status, which operators and the dashboard watch."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.counters import CoordinatorCounters
from fleetfed.cloud_coordinator.coordinator.engine.redaction import without_counts
from fleetfed.cloud_coordinator.coordinator.machine.events import DesiredState
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.quarantine_list import QuarantineList
from fleetfed.cloud_coordinator.coordinator.members.sites import SiteTable, not_ready
from fleetfed.cloud_coordinator.coordinator.modes.cohorts import find_short_sites
from fleetfed.cloud_coordinator.coordinator.publishing.lag import Lag
from fleetfed.cloud_coordinator.coordinator.publishing.outbox import Outgoing
from fleetfed.cloud_coordinator.coordinator.storage.history import history_row
from fleetfed.cloud_coordinator.coordinator.storage.tables import RoundRecord
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions
from fleetfed.shared.audit.log import AuditLog
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.control import aborts
from fleetfed.shared.control.states import State
from fleetfed.shared.control.tables import Table, to_table
from fleetfed.shared.errors import ConfigError, DataProblem, StorageError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import MissingAnswer, ShortSite, Status
from fleetfed.shared.wire.topics import CLOUD_SITE, Broadcast

_STATUS_HISTORY_ROUNDS: Final = 12
"""This is small, because every subscriber receives these rounds again whenever the status changes."""
_STATUS_INTERVAL_MS: Final = 500
"""The interval between two statuses that differ only in a round's progress."""
_ADD_LABELS_MESSAGE: Final = (
    "a classifier trains only on labeled readings, so label a stretch on more devices. One of normal operation is "
    "enough (docs/how-to/sensors.md#label-a-stretch). `fleetfed-device status` shows what a device lacks"
)


@dataclass(kw_only=True, eq=False)
class StatusPublisher:
    """The coordinator's status and its publication schedule.

    Attributes:
        due: When to call `publish`, in unix milliseconds. It is None if nothing has changed.
    """

    context: Context
    machine: CoordinatorMachine
    fleet: KnownFleet
    sites: SiteTable
    versions: Versions
    history: deque[RoundRecord]
    quarantine: QuarantineList
    counters: CoordinatorCounters
    lag: Lag
    audit: AuditLog
    due: Milliseconds | None = field(default=None, init=False)

    def publish_soon(self) -> None:
        """Schedule the next status, so that a burst of changes is published once."""
        if self.due is None:
            self.due = self.context.clock() + _STATUS_INTERVAL_MS
            self.context.wake()

    def publish_next(self) -> None:
        """Schedule the next status without a delay."""
        self.due = self.context.clock()
        self.context.wake()

    def publish(self) -> None:
        """Publish the signed status as a retained message."""
        self.due = None
        signed = self.context.signer.sign(MessageKind.STATUS, self.current(), now=self.context.clock())
        self.context.outbox.send(
            Outgoing(topic=self.context.outbox.topics.broadcast(Broadcast.STATUS), payload=signed.encode(), retain=True)
        )

    def current(self) -> Status:
        """Return the current status, as it is published."""
        machine = self.machine
        number = self.machine.last_round
        self.fleet.update_progress(number)
        progress = self.fleet.progress
        self.counters.count_rounds(self.history)
        return Status(
            state=machine.state.value,
            round=number,
            version=self.versions.latest_number,
            accepted=progress.accepted,
            expected=progress.expected,
            deadline=machine.round.expires if machine.round is not None else 0,
            history=tuple(map(published_row, tuple(self.history)[-_STATUS_HISTORY_ROUNDS:])),
            waiting_for=self._waiting_for()[:2000],
            missing=self._missing(),
            next_round=machine.next_round,
            made=machine.versions_made,
            rounds=machine.run.config.rounds,
            below_cohort=self.short_sites()[: limits.MAX_LISTED_MISSING_MEMBERS],
            pausing=machine.round is not None and machine.run.desired_state is DesiredState.PAUSE,
            audit=self.audit.anchor.decode(),
            sites_not_ready=not_ready(self.sites.observe(self.context.clock())),
            nothing_to_train=self.versions.has_nothing_to_train,
        )

    def _missing(self) -> tuple[MissingAnswer, ...]:
        """Return some of the members that have not answered, each with its own site."""
        machine = self.machine
        # Pass round 0 once the round has closed, because device counts may still name the members that it awaited.
        number = machine.last_round if machine.state is State.COLLECTING else 0
        missing = self.fleet.missing(number, machine.waits_until())
        if not missing:
            return ()
        # A parent names a child gateway with the parent's site, which would send operators to the wrong place.
        places = (site.place for site in self.sites.observe(self.context.clock()))
        child_sites = {place.gateway: place.site for place in places if place.parent != CLOUD_SITE}
        return tuple(replace(answer, site=child_sites.get(answer.member, answer.site)) for answer in missing)

    def _waiting_for(self) -> str:
        reasons = [self.problem() or describe_wait(self.machine, self.fleet)]
        if self.machine.state is State.WAITING and (reasons[0] or self.short_sites()) and self._may_lack_labels():
            reasons.append(_ADD_LABELS_MESSAGE)
        return "; ".join(filter(None, reasons))

    def _may_lack_labels(self) -> bool:
        """Return whether devices may lack labels for a time series classifier. They do not report the exact cause."""
        latest = self.versions.latest
        signs = DataProblem.MISSING, DataProblem.TOO_FEW, DataProblem.UNFIT
        if latest is None or self.fleet.problems().keys().isdisjoint(signs):
            return False
        try:
            card = self.versions.card(latest)
        except (ConfigError, StorageError):
            # The round planner reports this error. The status must still be published.
            return False
        return card.series is not None and card.classes > 0

    def problem(self) -> str:
        """Return the problem that blocks a round from opening or ending and needs an operator, or an empty string."""
        machine = self.machine
        if self.lag.reason:
            return self.lag.reason
        if machine.round is not None:
            return ""
        problem = machine.run.problem
        return f"an operator: {problem}" if problem and machine.state is State.PAUSED else problem

    def short_sites(self) -> tuple[ShortSite, ...]:
        """Return the sites with too few devices for a masked sum under the current settings."""
        if self.versions.has_nothing_to_train:
            return ()
        quarantined = frozenset(self.quarantine.devices)
        return find_short_sites(self.fleet, self.machine.run.config, quarantined=quarantined, now=self.context.clock())


def published_row(record: RoundRecord) -> Table:
    """Return one finished round for the published status, which viewers and gateways can read."""
    return to_table(without_counts(history_row(record)))


def how_to_continue(machine: CoordinatorMachine) -> str:
    """Return the command that continues paused rounds; empty if they are not paused."""
    if machine.run.desired_state is not DesiredState.PAUSE:
        return ""
    if not machine.has_rounds_left:
        return "all rounds of this run are complete: `fleetfed round start` starts a new run"
    return "`fleetfed round resume` continues with the same settings, and `fleetfed round start` applies new ones"


def describe_wait(machine: CoordinatorMachine, fleet: KnownFleet) -> str:
    """Return the members or the command that the next round is waiting for, or an empty string."""
    if machine.state is State.PAUSED:
        return f"an operator: {how_to_continue(machine)}"
    if machine.state is not State.WAITING:
        return ""
    if not machine.fleet.gateways:
        return "a gateway: none is ready"
    ready = machine.fleet.devices
    needed = machine.devices_needed
    settings = machine.run.config
    if ready >= needed:
        return ""
    start_when = settings.start_when
    reason = f"start_when = {start_when}" + (
        f", minus {start_when - needed} revoked or absent" if needed < start_when else ""
    )
    setting, minimum = max(settings.minimum_contributors.items(), key=lambda requirement: requirement[1])
    if machine.fleet.possible < minimum and minimum > start_when:
        away = machine.fleet.possible - ready
        reason = f"a version needs {setting} = {minimum}" + (f", and {away} may return" if away else "")
    problems = aborts.format_counts(fleet.problems())
    not_ready = f"; not ready: {problems}, see `fleetfed fleet devices`" if problems else ""
    return f"devices: {ready} of {needed} are ready or asleep ({reason}){not_ready}"
