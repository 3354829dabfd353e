"""Describe a finished round as a row of the history. Pure."""

from __future__ import annotations

from typing import Final

from fleetfed.cloud_coordinator.coordinator.storage.tables import PRIVACY_KEY, RoundRecord
from fleetfed.shared.control.replies import RoundRow
from fleetfed.shared.monitoring.failures import OTHER_LABEL
from fleetfed.shared.wire import codec, limits

HISTORY_ROUNDS: Final = 50
"""This many finished rounds are kept in memory, and returned by `Command.ROUND_STATUS`."""
ORIGINAL_SCORE_KEY: Final = "original_score"
"""The key of the original's score in a stored report. A row of the history shows that score in the comparison."""
_MAX_REASONS_PER_REFUSAL_KIND: Final = 8
"""Any further reasons in a row of the history are counted together."""


def history_row(record: RoundRecord) -> RoundRow:
    """Return one finished round as a row for operators."""
    return codec.decode(RoundRow, codec.encode(history_table(record)), limit=limits.MAX_PLAN_BYTES)


def history_table(record: RoundRecord) -> dict[str, object]:
    """Return one finished round as a table.

    ``update_bytes`` is the mean size of an update as sent. ``seconds`` is the time from the plan to the version.
    ``clipped`` is the largest fraction of clipped coordinates in any tensor.
    """
    row: dict[str, object] = {
        "round": record.number,
        "outcome": record.outcome,
        "opened": record.opened,
        "closed": record.closed,
        "seconds": (record.closed - record.opened) / 1000,
        "version": record.version,
        "contributors": record.participants,
        "weight": record.weight,
        "update_bytes": round(record.update_bytes / record.participants) if record.participants else 0,
        "update_bytes_total": record.update_bytes,
        "patch_bytes": record.patch_bytes,
    }
    if record.reason:
        row["reason"] = record.reason
    # Show only the cost from the privacy statement, because the rest is the same in every round.
    shown = {name: value for name, value in record.report.items() if name != PRIVACY_KEY}
    shown |= {name: _top_reasons(shown[name]) for name in ("declined", "rejected", "excluded") if name in shown}
    if (original := shown.pop(ORIGINAL_SCORE_KEY, None)) is not None:
        shown["comparison"] = shown["comparison"] | {"original": original}
    return row | shown | record.privacy_cost


def _top_reasons(counts: dict[str, int]) -> dict[str, int]:
    """Return the most frequent reasons, with the others counted together."""
    ordered = sorted(counts.items(), key=lambda item: (item[0] == OTHER_LABEL, -item[1], item[0]))
    other_count = sum(count for _, count in ordered[_MAX_REASONS_PER_REFUSAL_KIND:])
    return dict(sorted(ordered[:_MAX_REASONS_PER_REFUSAL_KIND])) | (
        {OTHER_LABEL: min(other_count, limits.MAX_REPORTED_COUNT)} if other_count else {}
    )
