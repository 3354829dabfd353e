"""Recognize a ruined version by the size of its step, in a fleet without a validation set. Pure.

A large step may be harmless, for example if a new class appears. So a limit is set only after large steps have led to
divergence and an operator has resumed the run. A version whose step exceeds the limit is not published, and
`members.search` then looks for the device that caused it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.coordinator.members.search import VALID_SUMS_BEFORE_SUSPECT_RETRIAL
from fleetfed.cloud_coordinator.coordinator.training.divergence import VERSIONS_TO_HOLD_ACCURACY_LEVEL

_MIN_HARMFUL_TO_USUAL_STEP_RATIO: Final = 3.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RunProgress:
    """The progress of the current run.

    Attributes:
        first_round: Identifies the run.
        versions: The number of versions that the run has produced.
        is_searching: Whether rounds are searching for a device that ruins versions.
    """

    first_round: int
    versions: int
    is_searching: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class StepLimit:
    """A limit on the steps of one run; durable.

    Attributes:
        rms: The largest root mean square of a step that is published.
        first_round: Identifies the run.
        ends_at: Once the run has this many versions, the limit holds only during a search.
    """

    rms: float
    first_round: int
    ends_at: int

    @classmethod
    def after_divergence(cls, steps: Sequence[float], run: RunProgress) -> StepLimit | None:
        """Return a limit between the usual and the harmful ``steps`` (latest first), or None if none stands out."""
        usual_step = min(steps[: 2 * VERSIONS_TO_HOLD_ACCURACY_LEVEL], default=0.0)
        harmful_step = max(steps[:VERSIONS_TO_HOLD_ACCURACY_LEVEL], default=0.0)
        if not 0 < _MIN_HARMFUL_TO_USUAL_STEP_RATIO * usual_step < harmful_step:
            return None
        return cls(
            rms=math.sqrt(usual_step * harmful_step),
            first_round=run.first_round,
            ends_at=run.versions + VALID_SUMS_BEFORE_SUSPECT_RETRIAL,
        )

    def applies_to(self, run: RunProgress) -> bool:
        """Return whether the limit still holds. It ends with the run or the search, or if no search begins soon."""
        return run.first_round == self.first_round and (run.is_searching or run.versions < self.ends_at)
