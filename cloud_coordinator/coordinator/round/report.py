"""Summarize a finished round: its result for gateways, and its report for operators. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from fleetfed.cloud_coordinator.coordinator.storage.tables import (
    ExchangeRecord,
    RoundRecord,
)
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.monitoring.failures import of_decline, of_rejection
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.envelope import parse_header
from fleetfed.shared.wire.messages import (
    Outcome,
)
from fleetfed.shared.wire.results import RoundResult, pack_ids, short_id

_REASON_CLASSIFIERS: Final = {"declined": of_decline, "rejected": of_rejection, "excluded": of_rejection}
"""Maps each `ExchangeRecord` field with counts by reason to the function that normalizes its reasons."""


def result_of(record: RoundRecord, exchanges: Iterable[ExchangeRecord]) -> RoundResult:
    """Return the result of a round for its gateways.

    It names the proposals of gateways whose sum is not in the version. It does not repeat the updates that a commit
    excludes: the gateway has the commit.
    """
    version = max(record.base, 1) if record.outcome in (Outcome.EVALUATED, Outcome.ANSWERED) else record.version
    if not version:
        return RoundResult(round=record.number, plan=short_id(record.plan_hash), reason=record.reason[:100])
    left_out: defaultdict[str, list[bytes]] = defaultdict(list)
    for exchange in exchanges:
        if exchange.members and (exchange.reveal_header is None or exchange.failed):
            reason = exchange.failed or str(RejectReason.LATE)
            left_out[reason].append(parse_header(exchange.proposal).fields.message_id)
    return RoundResult(
        round=record.number,
        plan=short_id(record.plan_hash),
        version=version,
        left_out={reason: pack_ids(ids) for reason, ids in left_out.items()},
    )


def make_report(
    exchanges: Sequence[ExchangeRecord], meta: MetaSum | None, metrics: Mapping[str, object]
) -> dict[str, object]:
    """Return the report in a round's record: everything that has no dedicated column."""
    report: dict[str, object] = {}
    for name, classify in _REASON_CLASSIFIERS.items():
        total: Counter[str] = Counter()
        for exchange in exchanges:
            for reason, count in getattr(exchange, name).items():
                # Gateways report these reasons and counts. Unknown reasons are merged, so that a gateway cannot bloat
                # the history with invented ones.
                total[classify(reason)[0]] += count
        if total:
            report[name] = {reason: min(count, limits.MAX_REPORTED_COUNT) for reason, count in sorted(total.items())}
    report |= _counts(exchanges)
    report |= metrics
    if meta is not None and meta.clipped:
        report |= {"examples": meta.examples, "clipped": max(meta.clipped)}
    return report


def _counts(exchanges: Sequence[ExchangeRecord]) -> dict[str, object]:
    """Return the number of committed devices, and the failed reveals by reason."""
    counts: dict[str, object] = {"committed": sum(len(exchange.members) for exchange in exchanges)}
    failed = tally(exchange.failed for exchange in exchanges if exchange.failed)
    if failed:
        counts["failed_reveals"] = failed
    return counts


def tally(reasons: Iterable[str]) -> dict[str, int]:
    """Return how often each reason occurs."""
    return dict(sorted(Counter(reasons).items()))
