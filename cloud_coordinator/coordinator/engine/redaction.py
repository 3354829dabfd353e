"""Remove the counts of examples from what viewers and site operators read.

Every reader sees who took part. If one device pauses or drops out, the change in a total reveals that device's counts.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any, Final, TypeVar

from fleetfed.cloud_coordinator.coordinator.training.drift import without_values
from fleetfed.shared.control import replies
from fleetfed.shared.control.tables import Table
from fleetfed.shared.model.measurement import Measurement
from fleetfed.shared.wire.metric import PER_CLASS_METRICS, Metric, Score

_T = TypeVar("_T")
_COUNT_RATIO_METRICS: Final = frozenset(
    name for metric in PER_CLASS_METRICS for name in (metric.value, metric.of_holdout)
)
"""Scores that are ratios of per-class counts. An unrounded ratio would reveal both counts."""
_PUBLISHED_METRIC_DECIMAL_PLACES: Final = 2


def without_counts(reply: _T) -> _T:
    """Return a reply, or a part of one, without counts of examples and statistics of the devices' data."""
    changes = _redacted_fields(reply)
    return replace(reply, **changes) if changes else reply  # type: ignore[type-var]


def _redacted_fields(reply: object) -> dict[str, Any]:
    match reply:
        case replies.RoundStatus():
            warnings = tuple(map(without_values, reply.warnings))
            return {"history": tuple(map(without_counts, reply.history)), "warnings": warnings}
        case replies.RoundPage():
            return {"rounds": tuple(map(without_counts, reply.rounds))}
        case replies.RoundRow():
            return {
                "weight": None,
                "holdout_examples": None,
                "comparison": without_counts(reply.comparison),
                "drift": without_counts(reply.drift),
                "metrics": _redact_scores(reply.metrics),
            }
        case replies.ComparisonRow():
            return {name: _redact_score(reply.metric, getattr(reply, name)) for name in ("candidate", "release")}
        case replies.DriftRow():
            return {"changes": tuple(map(without_values, reply.changes))}
        case replies.VersionPage():
            return {"versions": tuple(map(without_counts, reply.versions))}
        case replies.VersionRow():
            return {"weight": None, "metrics": _redact_scores(reply.metrics)}
        case replies.ReleaseList():
            return {name: tuple(map(without_counts, getattr(reply, name))) for name in ("releases", "rejected")}
        case replies.RejectedCandidate():
            return {"comparison": without_counts(reply.comparison)}
        case replies.ReleaseRow():
            return {"comparison": without_counts(reply.comparison), "score": _redact_score(reply.metric, reply.score)}
        case replies.MetricReport():
            return {
                "validation": without_counts(reply.validation),
                "holdout": without_counts(reply.holdout),
                "sites": {name: without_counts(measurement) for name, measurement in reply.sites.items()},
            }
        case Measurement():
            return {"values": _redact_scores(reply.values), "per_class": {}, "matrix": ()}
    return {}


def _redact_scores(metrics: Table) -> Table:
    scores = {name: _redact_score(name, value) for name, value in metrics.items() if name != "examples"}
    return scores | _rounded_baseline(metrics)


def _rounded_baseline(metrics: Table) -> Table:
    """Round the baseline away from the accuracy, so that readers still see which of the two is higher."""
    accuracy = metrics.get(Metric.ACCURACY.of_holdout)
    baseline = metrics.get(Metric.ACCURACY.of_holdout_baseline)
    if accuracy is None or baseline is None:
        return {}
    to_integer = math.ceil if Score(Metric.ACCURACY, accuracy, baseline=baseline).misses_baseline else math.floor
    return {
        Metric.ACCURACY.of_holdout_baseline: to_integer(baseline * 10**_PUBLISHED_METRIC_DECIMAL_PLACES)
        / 10**_PUBLISHED_METRIC_DECIMAL_PLACES
    }


def _redact_score(name: str, value: Any) -> Any:
    return (
        round(value, _PUBLISHED_METRIC_DECIMAL_PLACES) if name in _COUNT_RATIO_METRICS and value is not None else value
    )
