"""Which version was trained from which, and which of them have failed in applications. Pure.

A round makes each version from the one before it. So the whole tree follows from the few versions that no round made.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Annotated, Final

from fleetfed.shared.schema import Length
from fleetfed.shared.wire.fields import Count, Fraction, Id, Positive

NEXT_VERSION: Final = 2**63 - 1
"""Stands for any version that rounds will make from the latest one."""
_MAX_STARTS: Final = 128
_MAX_WITHDRAWN: Final = 128
_MAX_FAILED_CANARIES: Final = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """A version that no round has made.

    Attributes:
        source: the version whose weights it continues, as after a model rollback; 0 for a published file.
    """

    version: Positive
    source: Count = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class FailedCanary:
    """A canary release that its devices have held back. The other fields select those devices, as in `Release`."""

    version: Positive
    sample: Annotated[bytes, Length(32, 32)]
    fraction: Fraction = 1.0
    labels: Annotated[dict[str, str], Length(0, 32)] = field(default_factory=dict)
    sites: Annotated[tuple[Id, ...], Length(0, 100)] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Lineage:
    """The ancestry of a task's versions. Each list is in ascending order, and drops its oldest entries when it is full.

    Attributes:
        starts: the versions that no round has made.
        withdrawn: the versions that an operator has withdrawn, and has not promoted to all devices since.
        failed_canaries: the canary releases that were rolled back automatically.
    """

    starts: Annotated[tuple[Start, ...], Length(0, _MAX_STARTS)] = ()
    withdrawn: Annotated[tuple[Positive, ...], Length(0, _MAX_WITHDRAWN)] = ()
    failed_canaries: Annotated[tuple[FailedCanary, ...], Length(0, _MAX_FAILED_CANARIES)] = ()

    def stretches(self, version: int) -> Iterator[range]:
        """Yield a version's ancestors, including itself, as runs of consecutive rounds. The latest comes first."""
        for start in reversed(self.starts):
            if start.version <= version:
                yield range(start.version, version + 1)
                version = start.source
        if version:
            yield range(1, version + 1)

    def descends(self, version: int, ancestor: int) -> bool:
        """Return whether a version is another one, or was trained from its weights."""
        return any(ancestor in stretch for stretch in self.stretches(version))

    def merge(self, other: Lineage) -> Lineage:
        """Return the entries of both. If both have one for a version, the other's is kept."""
        starts = {start.version: start for start in (*self.starts, *other.starts)}
        failed = {canary.version: canary for canary in (*self.failed_canaries, *other.failed_canaries)}
        return Lineage(
            starts=tuple(starts[version] for version in sorted(starts)[-_MAX_STARTS:]),
            withdrawn=tuple(sorted({*self.withdrawn, *other.withdrawn})[-_MAX_WITHDRAWN:]),
            failed_canaries=tuple(failed[version] for version in sorted(failed)[-_MAX_FAILED_CANARIES:]),
        )

    def with_start(self, version: int, source: int) -> Lineage:
        """Add a version that no round has made."""
        return self.merge(Lineage(starts=(Start(version=version, source=source),)))

    def with_withdrawn(self, versions: Iterable[int]) -> Lineage:
        """Add withdrawn versions."""
        return self.merge(Lineage(withdrawn=tuple(versions)))

    def without_withdrawn(self, versions: Iterable[int]) -> Lineage:
        """Take versions off the list of withdrawn ones."""
        return replace(self, withdrawn=tuple(sorted(set(self.withdrawn).difference(versions))))
