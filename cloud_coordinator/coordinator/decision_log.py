"""Keep the record of the fleet's decisions equal to the database, and adopt a record that the database lacks."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Annotated, Final

from fleetfed.cloud_coordinator.coordinator.members.quarantine import QuarantinedDevice
from fleetfed.cloud_coordinator.coordinator.members.quarantine_list import FleetQuarantine
from fleetfed.cloud_coordinator.coordinator.members.site_list import AuthoritySites
from fleetfed.cloud_coordinator.coordinator.members.withdrawal import summarize_record, withdrawal_reason
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.storage.task_names import added_tasks, store_added_tasks
from fleetfed.shared.schema import Length
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.decisions import MAX_LISTED_CHANGES, Decisions, Holds
from fleetfed.shared.wire.fields import Id
from fleetfed.shared.wire.tasks import DEFAULT_TASK_NAME

_DECISIONS_DOCUMENT: Final = "decisions"
_QUARANTINED_REASON: Final = "quarantined after the backup"
_UNKNOWN_OPERATOR: Final = "unknown"
"""The record names no operator, and a quarantine without one would count as automatic."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredDecisions:
    """The record, and the tasks whose own databases have not taken it over yet."""

    decisions: Decisions
    pending: Annotated[tuple[Id, ...], Length(0, limits.MAX_NAMED_TASKS_PER_FLEET + 1)] = ()


@dataclass(kw_only=True, eq=False)
class DecisionLog:
    """The record in the main database. A task is named as in `Context`.

    Attributes:
        configured_tasks: The named tasks in ``coordinator.toml``.
    """

    store: CoordinatorStore
    quarantine: FleetQuarantine
    sites: AuthoritySites
    configured_tasks: Collection[str]
    clock: Callable[[], int]

    def __post_init__(self) -> None:
        stored = self.store.decoded_document(_DECISIONS_DOCUMENT, StoredDecisions, description="record of decisions")
        self._stored = stored or StoredDecisions(decisions=Decisions())

    @property
    def current(self) -> Decisions:
        """The latest record."""
        return self._stored.decisions

    def update(self, task: str, log: ReleaseLog, *, by_operator: bool = False) -> bool:
        """Record the fleet's decisions and a task's holds; return whether the record has changed.

        Any command changes it. So a database that lacks only a pause, for example, is known to be outdated.
        """
        holds = dict(self.current.holds)
        if self.pending_holds(task) is None:
            holds[task or DEFAULT_TASK_NAME] = log.holds
        added = added_tasks(self.store)
        names = self._names(added)
        devices = self.quarantine.devices
        now = replace(
            self.current,
            quarantined=tuple(sorted(devices)),
            withdrawn=tuple(sorted(device for device, entry in devices.items() if entry.withdrawn)),
            holds={name: holds[name] for name in names if name in holds},
            added_tasks=tuple(sorted(added)),
            sites=self.sites.signed,
        )
        if now == self.current and not by_operator:
            return False
        self._put(self._next(now), self._stored.pending)
        return True

    def adopt(self, other: Decisions) -> None:
        """Take over a verified record that `current` does not include.

        Each task then has `pending_holds`, and must delete its records of the withdrawn devices.
        """
        if not other.includes(self.current):
            other = self._next(self._merge(other))
        with self.store.transaction():
            self.sites.adopt_copy(other.sites, "the fleet's record of decisions")
            self.quarantine.change({device: self._entry(device, other) for device in other.quarantined})
            store_added_tasks(self.store, other.added_tasks)
            self._put(other, self._names(other.added_tasks))

    def pending_holds(self, task: str) -> Holds | None:
        """Return a task's adopted holds until `mark_applied` is called, and None otherwise."""
        name = task or DEFAULT_TASK_NAME
        return self.current.holds.get(name, Holds()) if name in self._stored.pending else None

    def mark_applied(self, task: str) -> None:
        """Record that a task's database has the adopted decisions."""
        self._put(self.current, tuple(name for name in self._stored.pending if name != (task or DEFAULT_TASK_NAME)))

    def _merge(self, other: Decisions) -> Decisions:
        """Keep every exclusion, hold and task of two records that have both changed since a backup."""
        own = self.current
        withdrawn = sorted({*own.withdrawn, *other.withdrawn})[: limits.MAX_QUARANTINED_DEVICES]
        quarantined = [*dict.fromkeys([*withdrawn, *own.quarantined, *other.quarantined])]
        tasks = [*dict.fromkeys([*self.configured_tasks, *own.added_tasks, *other.added_tasks])]
        added = {*tasks[: limits.MAX_NAMED_TASKS_PER_FLEET]} & {*own.added_tasks, *other.added_tasks}
        holds = {
            name: own.holds.get(name, Holds()).merge(other.holds.get(name, Holds())) for name in self._names(added)
        }
        return replace(
            other,
            changes=tuple(sorted({*own.changes, *other.changes})),
            quarantined=tuple(sorted(quarantined[: limits.MAX_QUARANTINED_DEVICES])),
            withdrawn=tuple(withdrawn),
            holds=holds,
            added_tasks=tuple(sorted(added)),
        )

    def _entry(self, device: str, adopted: Decisions) -> QuarantinedDevice:
        is_withdrawn = device in adopted.withdrawn
        known = self.quarantine.devices.get(device)
        if known is not None and known.withdrawn == is_withdrawn:
            return known
        reason = withdrawal_reason(summarize_record(self.store, device)) if is_withdrawn else _QUARANTINED_REASON
        return QuarantinedDevice(
            reason=reason, since=adopted.decided, round=0, by=_UNKNOWN_OPERATOR, withdrawn=is_withdrawn
        )

    def _names(self, added: Collection[str]) -> tuple[str, ...]:
        return (DEFAULT_TASK_NAME, *sorted({*self.configured_tasks, *added})[: limits.MAX_NAMED_TASKS_PER_FLEET])

    def _next(self, decisions: Decisions) -> Decisions:
        # The time must grow even if the clock was set back.
        now = max(self.clock(), decisions.decided + 1)
        return replace(decisions, changes=(*decisions.changes, now)[-MAX_LISTED_CHANGES:])

    def _put(self, decisions: Decisions, pending: tuple[str, ...]) -> None:
        self._stored = StoredDecisions(decisions=decisions, pending=pending)
        self.store.put_document(_DECISIONS_DOCUMENT, codec.encode(self._stored))
