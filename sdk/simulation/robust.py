"""Simulate robust aggregation (``[rounds.defense]``): apply a gateway's rules to all updates as one site."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import numpy as np

from fleetfed.gateway.modes.plain import PlainRules, PlainSum
from fleetfed.sdk.simulation.worker import TaskResult
from fleetfed.shared.aggregate import robust
from fleetfed.shared.aggregate.accumulator import Accumulator, PartialSum, Ring, encode_words
from fleetfed.shared.aggregate.lanes import Values, Words
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.messages import Plan


def defend(results: Sequence[TaskResult], plan: Plan, ring: Ring) -> TaskResult:
    """Combine the results of all tasks into one: drop outliers, and aggregate by the plan's rule.

    Args:
        results: the task results, including their individual updates.
        plan: a plan that has a defense.
        ring: its arithmetic.
    """
    assert plan.defense is not None
    kept = _without_outliers(results, PlainSum(PlainRules(plan, ring)))
    seconds = {name: took for each in results for name, took in each.seconds.items()}
    result = TaskResult(
        seconds={name: seconds[name] for name in kept},
        declined={name: reason for each in results for name, reason in each.declined.items()}
        | dict.fromkeys(seconds.keys() - kept, str(RejectReason.OUTLIER)),
        size=sum(each.size for each in results),
    )
    if kept:
        total = Accumulator(ring, capacity=plan.quorum.cohort_cap)
        for update in kept.values():
            total.accumulate(*update, checked=True)
        words = total.report().words
        combined = robust.combine(np.stack([values for values, _ in kept.values()]), plan.defense)
        if combined is not None:
            words = ring.layout.pack(combined, words[ring.layout.value_words :])
        result.words = encode_words(PartialSum(ring, words, len(kept)))
    return result


def _without_outliers(results: Sequence[TaskResult], site: PlainSum) -> dict[str, tuple[Values, Words]]:
    """Return the decoded updates that a gateway would propose, by device."""
    updates = {}
    for name, body in sorted(item for each in results for item in each.bodies.items()):
        with contextlib.suppress(RemoteProtocolError):
            updates[name] = site.decode(body)
    lengths = {name: length for name, update in updates.items() if (length := site.length(update)) is not None}
    too_long = site.rules.compare(lengths).outliers
    kept = [name for name in updates if name not in too_long]
    odd = site.outlying_rows(np.array([updates[name][0] for name in kept])) if kept else {}
    return {name: updates[name] for row, name in enumerate(kept) if row not in odd}
