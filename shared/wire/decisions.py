"""The coordinator's signed record of the decisions that no other message carries, so that they survive a restore."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Final

from fleetfed.shared.schema import Length
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.codec import SPARSE
from fleetfed.shared.wire.fields import Count, Id, Millis
from fleetfed.shared.wire.lineage import Lineage

MAX_LISTED_CHANGES: Final = 64
MAX_WRONG_UNIT_REPORTERS: Final = 32

Reporters = Annotated[dict[Id, Id], Length(0, MAX_WRONG_UNIT_REPORTERS)]
"""The site of each device whose report of a wrong unit makes releases wait."""
_Devices = Annotated[tuple[Id, ...], Length(0, limits.MAX_QUARANTINED_DEVICES)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Holds:
    """What keeps a task's versions from being released automatically.

    Attributes:
        held: whether `fleetfed release hold` is on.
        rolled_back: the withdrawn version that training continues from, or 0. It follows from ``lineage``.
        restarted: the last version that an operator chose to train from. Its descendants need a comparison.
        lineage: the ancestry of the versions.
        wrong_unit: see `Reporters`.
    """

    held: bool = False
    rolled_back: Count = 0
    restarted: Count = 0
    lineage: Lineage = field(default=Lineage(), metadata=SPARSE)
    wrong_unit: Reporters = field(default_factory=dict, metadata=SPARSE)

    def merge(self, other: Holds) -> Holds:
        """Return every hold of both."""
        return Holds(
            held=self.held or other.held,
            rolled_back=max(self.rolled_back, other.rolled_back),
            restarted=max(self.restarted, other.restarted),
            lineage=self.lineage.merge(other.lineage),
            wrong_unit=self.wrong_unit or other.wrong_unit,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Decisions:
    """The decisions of a fleet. It has no reasons and no operators' names, because gateways can read it.

    Attributes:
        changes: the times of the latest changes, in ascending order. Every command of an operator is one.
        quarantined: the quarantined devices.
        withdrawn: those of them whose records are deleted.
        holds: the holds of each task, by its display name.
        added_tasks: the tasks that operators have added.
        sites: the authority's signed list of sites; empty if there is none, or no room for it.
    """

    changes: Annotated[tuple[Millis, ...], Length(0, MAX_LISTED_CHANGES)] = ()
    quarantined: _Devices = ()
    withdrawn: _Devices = ()
    holds: Annotated[dict[Id, Holds], Length(0, limits.MAX_NAMED_TASKS_PER_FLEET + 1)] = field(default_factory=dict)
    added_tasks: Annotated[tuple[Id, ...], Length(0, limits.MAX_NAMED_TASKS_PER_FLEET)] = ()
    sites: bytes = b""

    @property
    def decided(self) -> int:
        """The time of the last change; 0 for none."""
        return self.changes[-1] if self.changes else 0

    def includes(self, other: Decisions) -> bool:
        """Return whether this record is the other one, or a later state of it.

        A later time does not show that, because a restored coordinator may take commands before it gets what it lost.
        """
        is_before_list = len(self.changes) == MAX_LISTED_CHANGES and other.decided < self.changes[0]
        return not other.changes or other.decided in self.changes or is_before_list
