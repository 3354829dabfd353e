"""The distance between two versions' weights, and the policy's limit on it (`largest_step`).

The bound is a root mean square over all values. The moving statistics of normalization layers count as unmoved, because
the data alone decide their size. The bound holds for every step of a chain of patches, and for the total distance from
the held version: over n versions at most n times the bound, which is the triangle inequality. Versions count as steps
up to `MAX_STEPS`: the signer of manifests chooses their numbers, and one number far ahead must not permit an arbitrary
model.

A rollback skips as many version numbers as its distance needs. The bound does not apply to a file that the owners name
(`Policy.models`), to another architecture that they allow, or on a device that has no model yet.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.model.table import WeightTable
from fleetfed.shared.trust.policy import Policy

MAX_STEPS: Final = 256
"""Steps that a difference of version numbers counts for at most: a device that slept through more has drifted less."""
_SLACK: Final = 1 + 1e-9
"""Sums of squares differ in the last digits from one machine's linear algebra to the next."""
_AT_ONCE: Final = 1 << 16
"""Values that are widened to float64 at a time, so that a small device needs no second model's worth of memory."""

Data = bytes | bytearray | memoryview


@dataclass(frozen=True, slots=True)
class StepBound:
    """The policy's limit on the step from one version to the next.

    Attributes:
        largest: root mean square of one version's step; 0 for no bound.
        models: SHA-256 of files that are accepted from any version.
    """

    largest: float = 0.0
    models: frozenset[bytes] = frozenset()

    def versions_for(self, moved: float) -> int:
        """Return the fewest version numbers, up to `MAX_STEPS`, that a step of this root mean square must span."""
        return next((n for n in range(1, MAX_STEPS) if not self.largest or moved <= self.largest * n), MAX_STEPS)

    def check(self, moved: float, *, versions: int, what: str) -> None:
        """Reject a step that is too large.

        Args:
            moved: root mean square; NaN if weights are not finite.
            versions: the difference between the two version numbers.
            what: a description of the step, for the message.

        Raises:
            RemoteProtocolError: `LARGE_STEP`.
        """
        if not self.largest:
            return
        steps = min(max(versions, 1), MAX_STEPS)
        # The negation also rejects NaN.
        if not moved <= self.largest * steps * _SLACK:
            raise RemoteProtocolError(
                RejectReason.LARGE_STEP,
                f"{what}: the weights moved by {moved:.6g}, which exceeds {steps} times the per-version limit of "
                f"{self.largest:.6g}",
            )


def step_bound(policy: Policy) -> StepBound:
    """Return a policy's limit on the step from one version to the next."""
    return StepBound(policy.largest_step, frozenset(policy.models))


def step_rms(before: Data, after: Data, table: WeightTable, statistics: Collection[int] = ()) -> float:
    """Measure how far the weights moved between two files.

    Args:
        before, after: whole model files.
        table: where the weights are, in both.
        statistics: indices of the tensors that are moving statistics.

    Returns:
        Root mean square over all values, in float64; NaN where a value of either file is not finite.

    Raises:
        RemoteProtocolError: `LARGE_STEP` where the files are not versions of one model: the bytes around the weights
            differ, which could change anything; `MALFORMED`, `TOO_LARGE` where the table does not fit the files.
    """
    table.validate(len(before))
    if len(before) != len(after) or not table.same_graph(before, after):
        raise RemoteProtocolError(
            RejectReason.LARGE_STEP, "the model changed, and the changes are not limited to its weights"
        )
    total = 0.0
    with np.errstate(invalid="ignore"):
        for index, slot in enumerate(table.tensors):
            old = _values(before, slot.offset, slot.size)
            new = _values(after, slot.offset, slot.size)
            for at in range(0, slot.size, _AT_ONCE):
                change = new[at : at + _AT_ONCE].astype(np.float64)
                change -= old[at : at + _AT_ONCE]
                # Unlike a skip, the factor 0 keeps NaN and infinity.
                total += float(np.dot(change, change)) * (index not in statistics)
    return math.sqrt(total / table.parameters) if math.isfinite(total) else math.nan


class VersionPath:
    """The patches between the version held and the one offered, checked against the limit one by one.

    Args:
        bound: the step bound of the current policy.
        held: latest version that the member has; None for none, which bounds nothing.
        files: SHA-256 of the files that it has.
        start: SHA-256 of the file at which the chain starts.
        statistics: as for `step_rms`.
    """

    def __init__(
        self,
        bound: StepBound,
        *,
        held: int | None,
        files: frozenset[bytes],
        start: bytes,
        statistics: Collection[int] = (),
    ) -> None:
        self._statistics = statistics
        self._bound = bound
        self._held = held if bound.largest else None
        self._good = files | bound.models
        # From a file that the member accepted before, or that the owners named, bounded steps need no overall check.
        self._anchored = start in self._good
        self._reached = held or 0

    def step(self, before: Data, after: Data, table: WeightTable, *, base: int, target: int, sha256: bytes) -> None:
        """Check one applied patch.

        Args:
            before, after: the files.
            table: the weight table of both files.
            base, target: their versions, according to the manifest.
            sha256: the verified hash of ``after``. A step to a known file is exempt from the limit.

        Raises:
            RemoteProtocolError: as `step_rms` and `StepBound.check`.
        """
        if self._held is None:
            return
        if sha256 in self._good:
            self._anchored = True
        elif self._anchored or base >= self._held:
            moved = step_rms(before, after, table, self._statistics)
            self._bound.check(moved, versions=target - base, what=f"version {target}")
            # The signer chooses the numbers of patches too, and each version may be counted only once.
            self._anchored &= base >= self._reached
        self._reached = max(self._reached, target)

    def needs_whole(self, version: int, sha256: bytes) -> bool:
        """Return whether the resulting file must still be compared with the held one.

        Args:
            version: the resulting version.
            sha256: hash of its file.
        """
        if self._held is None or (self._anchored and self._reached <= version) or sha256 in self._good:
            return False
        # Only a version from a coordinator that is no longer trusted can be higher, so there is no baseline.
        return version >= self._held

    def check_whole(self, before: Data, before_layout: bytes, after: Data, table: WeightTable, *, version: int) -> None:
        """Compare the resulting file with the held version.

        Args:
            before, before_layout: the file held, and its table's `WeightTable.layout_hash`.
            after, table: the resulting file and its weight table.
            version: the resulting version.

        Raises:
            RemoteProtocolError: as `step_rms` and `StepBound.check`.
        """
        assert self._held is not None
        if before_layout != table.layout_hash():
            raise RemoteProtocolError(
                RejectReason.LARGE_STEP, "the model's tensors do not match those of the previous model"
            )
        moved = step_rms(before, after, table, self._statistics)
        self._bound.check(moved, versions=version - self._held, what=f"version {version}")


def _values(data: Data, offset: int, size: int) -> NDArray[np.float32]:
    return np.frombuffer(data, dtype="<f4", count=size, offset=offset)
