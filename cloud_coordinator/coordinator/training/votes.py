"""Limit the influence of false reports in secure rounds by treating each masked sum as one vote. Pure.

A gateway checks each update of a plain round. In a secure round, only whole sums are checked, modulo 2**64, so one
device can write any plausible numbers for all devices of its sum. Therefore each sum is one vote, however many devices
or examples it claims. A number that too few sums report is *unconfirmed*: it can pause rounds and decide about a
release candidate. No other decision may depend on it.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from fleetfed.shared.aggregate.meta import Comparison, MetaSum, Report
from fleetfed.shared.aggregate.profile import ProfileSum

TOO_FEW_SUMS_MESSAGE: Final = (
    "There are fewer masked sums than minimum_sums, and one device can falsify its sum. Add direct gateways, "
    "or set aggregation.minimum_sums = 1 to trust every device"
)
CANNOT_END_RUN_MESSAGE: Final = (
    f"the target and early stopping cannot end this run. {TOO_FEW_SUMS_MESSAGE}. "
    "Alternatively, configure a [validation] set"
)
_MAX_HELD_OUT_COUNT_TO_MEDIAN_RATIO: Final = 4
"""Limit on a sum's held-out examples per device, as a multiple of the median over all sums."""
_MAX_LOG2_SCALE_GAP_FROM_MEDIAN: Final = 1.5
"""The maximum difference between a scale's base-2 logarithm and the median of that logarithm over all sums."""


def consensus(total: MetaSum, votes: Sequence[MetaSum], *, minimum: int) -> MetaSum:
    """Combine a round's reports so that a third of the sums cannot move any number outside the others' range.

    Args:
        total: The reports of all devices together.
        votes: The reports of each masked sum. Empty if every update was checked or has no reports.
        minimum: The number of sums that must report a value for it to count as confirmed.
    """
    if not votes or total.training_loss is None:
        return total
    holdout_votes = [vote for vote in votes if vote.holdout_examples]
    profiles = [vote.profile for vote in votes if vote.profile is not None]
    counts = (Report.HOLDOUT, len(holdout_votes)), (Report.PROFILE, len(profiles))
    return replace(
        _holdout_consensus(total, holdout_votes) if holdout_votes else total,
        training_loss=trim(total.training_loss, [vote.training_loss or 0.0 for vote in votes]),
        comparison=_comparison_consensus(votes),
        profile=total.profile and _profile_consensus(total.profile, profiles),
        unconfirmed=frozenset(report for report, count in counts if 0 < count < minimum),
    )


def clamp_to_median(total: float, votes: Sequence[float]) -> float:
    """Clamp a scale to a range around the low median of the sums. All values are base-2 logarithms.

    If the sums roughly agree, ``total`` is unchanged. So an honest fleet gets the same model however it is divided into
    sites.

    Args:
        total: The mean over all devices.
        votes: The mean of each masked sum.
    """
    median = statistics.median_low(votes or [total])
    return min(max(total, median - _MAX_LOG2_SCALE_GAP_FROM_MEDIAN), median + _MAX_LOG2_SCALE_GAP_FROM_MEDIAN)


def trim(total: float, votes: Sequence[float]) -> float:
    """Clamp a mean to the range of the middle third of the votes. With three votes, this returns the median."""
    if len(votes) < 3:
        return total
    ordered = sorted(votes)
    trimmed = len(votes) // 3
    return min(max(total, ordered[trimmed]), ordered[-1 - trimmed])


def trim_comparison(total: Comparison, votes: Sequence[Comparison]) -> Comparison:
    """Apply `trim` to the release's score, and to the differences of the other scores from it."""
    release = trim(total.release, [vote.release for vote in votes])
    gain = trim(total.candidate - total.release, [vote.candidate - vote.release for vote in votes])
    original = None
    if total.original is not None:
        leads = [vote.release - vote.original for vote in votes if vote.original is not None]
        original = max(0.0, release - trim(total.release - total.original, leads))
    return replace(total, candidate=max(0.0, release + gain), release=release, original=original)


def _capped_examples(sums: Sequence[tuple[int, int]]) -> list[int]:
    """Return the weight of each sum, given its numbers of held-out examples and of devices."""
    max_per_device = _MAX_HELD_OUT_COUNT_TO_MEDIAN_RATIO * statistics.median_low(
        examples / devices for examples, devices in sums
    )
    return [min(examples, round(max_per_device * devices) or 1) for examples, devices in sums]


def _holdout_consensus(total: MetaSum, votes: Sequence[MetaSum]) -> MetaSum:
    weights = _capped_examples([(vote.holdout_examples, vote.count) for vote in votes])

    def mean(overall: float | None, values: Sequence[float]) -> float:
        capped = overall is None or sum(weights) < total.holdout_examples
        return trim(statistics.fmean(values, weights) if capped else overall or 0.0, values)

    baseline = total.holdout_baseline
    if baseline is not None:
        baseline = mean(baseline, [vote.holdout_baseline or 0.0 for vote in votes])
    return replace(
        total,
        holdout_baseline=baseline,
        holdout_examples=sum(weights),
        holdout_score=mean(total.holdout_score, [vote.holdout_score or 0.0 for vote in votes]),
        holdout_loss=mean(total.holdout_loss, [vote.holdout_loss or 0.0 for vote in votes]),
    )


def _comparison_consensus(votes: Sequence[MetaSum]) -> Comparison | None:
    compared = [(vote.comparison, vote.count) for vote in votes if vote.comparison is not None]
    if not compared:
        return None
    comparisons = [comparison for comparison, _ in compared]
    weights = _capped_examples([(comparison.examples, devices) for comparison, devices in compared])
    originals = [comparison.original for comparison in comparisons if comparison.original is not None]
    total = Comparison(
        examples=sum(weights),
        candidate=statistics.fmean([comparison.candidate for comparison in comparisons], weights),
        release=statistics.fmean([comparison.release for comparison in comparisons], weights),
        original=statistics.fmean(originals, weights) if len(originals) == len(comparisons) else None,
    )
    return trim_comparison(total, comparisons)


def _profile_consensus(total: ProfileSum, votes: Sequence[ProfileSum]) -> ProfileSum:
    means = [trim(mean, [vote.means[i] for vote in votes]) for i, mean in enumerate(total.means)]
    variances = [
        trim(variance, [vote.variances[i] + (vote.means[i] - means[i]) ** 2 for vote in votes])
        for i, variance in enumerate(total.variances)
    ]
    return replace(total, means=tuple(means), variances=tuple(variances))
