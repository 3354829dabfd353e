"""Simulate the gateways' norm check and robust rules, which need the updates of each site."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from fleetfed.gateway.modes.plain import PlainRules, PlainSum, decode_values
from fleetfed.sdk.simulation.worker import TaskResult
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring, encode_words
from fleetfed.shared.aggregate.robust import robust_sum
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.messages import Plan, Robust


def by_site(results: Sequence[TaskResult], site_of: Mapping[str, str]) -> list[TaskResult]:
    """Regroup the individual updates of all tasks into one result per site. The results have no sums yet."""
    sites: defaultdict[str, TaskResult] = defaultdict(TaskResult)
    for result in results:
        for name, reason in result.declined.items():
            sites[site_of[name]].declined[name] = reason
        for name, body in result.bodies.items():
            site = sites[site_of[name]]
            site.bodies[name], site.seconds[name] = body, result.seconds[name]
            site.size += len(body)
        for name, counts in result.counts.items():
            sites[site_of[name]].counts[name] = counts
    return list(sites.values())


def drop_outliers(results: Sequence[TaskResult], site_of: Mapping[str, str], plan: Plan, ring: Ring) -> None:
    """Remove from ``results`` the updates that their site's gateway would reject in its plain-mode norm check."""
    gateway = PlainSum(PlainRules(plan, ring))
    outliers = set[str]()
    for site in by_site(results, site_of):
        norms = {name: gateway.norm(decode_values(body, ring)) for name, body in site.bodies.items()}
        outliers.update(gateway.rules.find_outliers({name: norm for name, norm in norms.items() if norm}))
    for result in (result for result in results if not outliers.isdisjoint(result.bodies)):
        for name in outliers.intersection(result.bodies):
            del result.bodies[name], result.seconds[name]
            result.variates.pop(name, None)
            result.declined[name] = str(RejectReason.OUTLIER)
        aggregate_site(result, Robust.NONE, ring)


def aggregate_site(site: TaskResult, rule: Robust, ring: Ring) -> None:
    """Aggregate a site's updates with its gateway's rule, and store the sum in ``site.words``."""
    if site.bodies:
        values, metas = zip(*(decode_values(body, ring) for body in site.bodies.values()), strict=True)
        words = ring.layout.pack(robust_sum(np.stack(values), rule), np.sum(metas, axis=0))
        site.words = encode_words(PartialSum(ring, words, len(values)))
