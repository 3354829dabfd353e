"""The distance between two versions' weights, and the policy's limit on it (`largest_step`).

The bound is a root mean square over all values. The moving statistics of normalization layers count as unchanged,
because only the data determines their size. The bound holds for every step of a chain of patches. It also holds for the
total distance from the member's current version: by the triangle inequality, n versions may move at most n times the
bound. At most `MAX_COUNTED_VERSION_STEPS` versions count, because the signer of manifests chooses the version numbers.
Otherwise, a large jump in the number would permit an arbitrary model.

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

MAX_COUNTED_VERSION_STEPS: Final = 256
"""A difference of version numbers counts as at most this many steps. Real training moves less, even over more versions.
"""
_ROUNDING_TOLERANCE_FACTOR: Final = 1 + 1e-9
"""Sums of squares differ in the last digits between linear algebra libraries."""
_CHUNK_VALUES: Final = 1 << 16
"""Values are widened to float64 in chunks, so that a small device does not need memory for a second model."""

Data = bytes | bytearray | memoryview


@dataclass(frozen=True, slots=True)
class StepBound:
    """The policy's limit on the step from one version to the next.

    Attributes:
        max_rms: the largest root mean square of one version's step; 0 for no bound.
        models: SHA-256 of files that are accepted from any version.
    """

    max_rms: float = 0.0
    models: frozenset[bytes] = frozenset()

    def versions_for(self, rms: float) -> int:
        """Return how many versions a step of this root mean square must span, at most `MAX_COUNTED_VERSION_STEPS`."""
        return next(
            (n for n in range(1, MAX_COUNTED_VERSION_STEPS) if not self.max_rms or rms <= self.max_rms * n),
            MAX_COUNTED_VERSION_STEPS,
        )

    def check(self, rms: float, *, versions: int, description: str) -> None:
        """Reject a step that is too large.

        Args:
            rms: root mean square; NaN if weights are not finite.
            versions: the difference between the two version numbers.
            description: a description of the step, for the message.

        Raises:
            RemoteProtocolError: `LARGE_STEP`.
        """
        if not self.max_rms:
            return
        steps = min(max(versions, 1), MAX_COUNTED_VERSION_STEPS)
        # The negation also rejects NaN.
        if not rms <= self.max_rms * steps * _ROUNDING_TOLERANCE_FACTOR:
            raise RemoteProtocolError(
                RejectReason.LARGE_STEP,
                f"{description}: the weights moved by {rms:.6g}, which exceeds {steps} times the per-version limit of "
                f"{self.max_rms:.6g}",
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
        Root mean square over all values, in float64; NaN if a value of either file is not finite.

    Raises:
        RemoteProtocolError: `LARGE_STEP` if bytes other than the weights differ, which could change the model
            arbitrarily. `MALFORMED` or `TOO_LARGE` if the table does not fit the files.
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
            for start in range(0, slot.size, _CHUNK_VALUES):
                change = new[start : start + _CHUNK_VALUES].astype(np.float64)
                change -= old[start : start + _CHUNK_VALUES]
                # Multiply moving statistics by 0 instead of skipping them, so that NaN and infinity are still detected.
                total += float(np.dot(change, change)) * (index not in statistics)
    return math.sqrt(total / table.parameters) if math.isfinite(total) else math.nan


class VersionPath:
    """Checks the patches from a member's current version to the offered one against the limit, one by one.

    Args:
        bound: the step bound of the current policy.
        current_version: the latest version that the member has. With None, no limit applies.
        files: SHA-256 of the files that the member has.
        start: SHA-256 of the file at which the chain starts.
        statistics: as for `step_rms`.
    """

    def __init__(
        self,
        bound: StepBound,
        *,
        current_version: int | None,
        files: frozenset[bytes],
        start: bytes,
        statistics: Collection[int] = (),
    ) -> None:
        self._statistics = statistics
        self._bound = bound
        self._current_version = current_version if bound.max_rms else None
        self._trusted_hashes = files | bound.models
        # If the chain starts at a file that the member accepted or the owners named, checking each step is enough.
        self._anchored = start in self._trusted_hashes
        self._highest_version = current_version or 0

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
        if self._current_version is None:
            return
        if sha256 in self._trusted_hashes:
            self._anchored = True
        elif self._anchored or base >= self._current_version:
            rms = step_rms(before, after, table, self._statistics)
            self._bound.check(rms, versions=target - base, description=f"version {target}")
            # The signer numbers the patches too. If one goes back, versions would count twice, so check the total.
            self._anchored &= base >= self._highest_version
        self._highest_version = max(self._highest_version, target)

    def needs_total_check(self, version: int, sha256: bytes) -> bool:
        """Return whether the resulting file must still be compared with the member's current one.

        Args:
            version: the resulting version.
            sha256: hash of its file.
        """
        if self._current_version is None or sha256 in self._trusted_hashes:
            return False
        return not self._anchored or self._highest_version > version

    def check_total(self, before: Data, before_layout: bytes, after: Data, table: WeightTable, *, version: int) -> None:
        """Compare the resulting file with the member's current version.

        Args:
            before, before_layout: the current file, and its table's `WeightTable.layout_hash`.
            after, table: the resulting file and its weight table.
            version: the resulting version.

        Raises:
            RemoteProtocolError: as `step_rms` and `StepBound.check`.
        """
        assert self._current_version is not None
        if before_layout != table.layout_hash():
            raise RemoteProtocolError(
                RejectReason.LARGE_STEP, "the model's tensors do not match those of the previous model"
            )
        rms = step_rms(before, after, table, self._statistics)
        self._bound.check(rms, versions=version - self._current_version, description=f"version {version}")


def _values(data: Data, offset: int, size: int) -> NDArray[np.float32]:
    return np.frombuffer(data, dtype="<f4", count=size, offset=offset)
