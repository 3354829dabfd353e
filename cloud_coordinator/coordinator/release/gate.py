"""The release gate: a candidate is released if it is no worse than the active release on the same examples. Pure.

This is the usual comparison of champion and challenger, as in TFX's Evaluator. Harder data lower both scores alike, so
they do not block a release. Small regressions must not add up, so successive releases share one tolerance
(`Decision.lost`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated, Final

from fleetfed.cloud_coordinator.coordinator.training.divergence import LARGE_ACCURACY_DROP
from fleetfed.shared.schema import Length
from fleetfed.shared.wire.fields import Count
from fleetfed.shared.wire.metric import PER_CLASS_METRICS, Metric, worse_by

_LOSS_ROUNDING_MARGIN: Final = 1e-6
"""Absorbs rounding errors, so that a candidate that is worse by exactly the tolerance passes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PairedScores:
    """The scores of a candidate and of the active release on the same examples.

    Attributes:
        held_out: Whether the scores are from the devices' held-out examples instead of the validation set.
    """

    metric: Metric
    candidate: float
    release: float
    release_version: Count
    held_out: bool

    @property
    def loss(self) -> float:
        """How much worse the candidate is, in the unit of the tolerance. It is negative for a better one."""
        return worse_by(self.release, self.candidate, self.metric)

    @property
    def is_far_better(self) -> bool:
        """Whether the candidate beats the release by more than `LARGE_ACCURACY_DROP`."""
        return worse_by(self.candidate, self.release, self.metric) > LARGE_ACCURACY_DROP

    @property
    def is_finite(self) -> bool:
        """Whether both scores are finite."""
        return math.isfinite(self.candidate) and math.isfinite(self.release)

    def __str__(self) -> str:
        examples = "the same held-out examples" if self.held_out else "the validation set"
        # Viewers read this text, and all digits of a ratio would reveal the devices' counts.
        digits = ".2f" if self.held_out and self.metric in PER_CLASS_METRICS else ".4g"
        return (
            f"its {self.metric} is {self.candidate:{digits}}, but release {self.release_version} scores "
            f"{self.release:{digits}} on {examples}"
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The gate's decision about one candidate.

    Attributes:
        version: The candidate.
        scores: The comparison, or None if there was none.
        rejection: Why the candidate is not released, or empty if it passed.
        lost: The part of the tolerance that is used up by this and earlier releases. Better scores win it back.
        is_unusable: Whether the candidate is so bad that nobody should be advised to release it.
    """

    version: Count
    scores: PairedScores | None = None
    rejection: Annotated[str, Length(0, 300)] = ""
    lost: float = 0.0
    is_unusable: bool = False


def decide(version: int, scores: PairedScores | None, *, flaw: str, lost: float, tolerance: float) -> Decision:
    """Decide whether to release a candidate.

    Args:
        version: The candidate.
        scores: The candidate's comparison with the active release, or None if none is possible.
        flaw: Why the candidate is unusable regardless of the release's score, or empty.
        lost: The `Decision.lost` of the active release.
        tolerance: The largest allowed total drop in score, in the unit of `worse_by`.
    """
    if flaw:
        return Decision(version=version, scores=scores, rejection=flaw, is_unusable=True)
    if scores is None:
        return Decision(version=version, lost=lost)
    allowed = max(0.0, tolerance - lost)
    if scores.loss <= allowed + _LOSS_ROUNDING_MARGIN:
        return Decision(version=version, scores=scores, lost=max(0.0, lost + scores.loss))
    rejection = str(scores)
    if scores.loss <= tolerance:
        rejection += f", and earlier releases have used {lost:.2g} of the tolerance"
    return Decision(version=version, scores=scores, rejection=rejection, is_unusable=scores.loss > LARGE_ACCURACY_DROP)
