"""Describe a finished round as a row of the history. Pure."""

from __future__ import annotations

from typing import Final

from fleetfed.cloud_coordinator.coordinator.storage.tables import PRIVACY, RoundRecord
from fleetfed.shared.control.replies import RoundRow
from fleetfed.shared.monitoring.failures import OTHER
from fleetfed.shared.wire import codec, limits

HISTORY: Final = 50
"""Number of finished rounds that are kept in memory, and that `Command.ROUND_STATUS` returns."""
_REASONS: Final = 8
"""Most reasons of each kind in a row of the history; the others are counted together."""


def history_row(record: RoundRecord) -> RoundRow:
    """Return one finished round as a row for operators."""
    return codec.decode(RoundRow, codec.encode(history_table(record)), limit=limits.MAX_PLAN)


def history_table(record: RoundRecord) -> dict[str, object]:
    """Return one finished round as a table.

    ``update_bytes`` is the mean size of an update as sent, ``seconds`` from the plan to the version, ``clipped`` the
    largest fraction of clipped coordinates of any tensor.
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
    # The privacy statement differs between rounds only in its cost.
    shown = {name: value for name, value in record.report.items() if name != PRIVACY}
    shown |= {name: _shortened(shown[name]) for name in ("declined", "rejected", "excluded") if name in shown}
    return row | shown | record.privacy_cost


def _shortened(counts: dict[str, int]) -> dict[str, int]:
    """Return the most frequent reasons, with the others counted together."""
    ordered = sorted(counts.items(), key=lambda item: (item[0] == OTHER, -item[1], item[0]))
    rest = sum(count for _, count in ordered[_REASONS:])
    return dict(sorted(ordered[:_REASONS])) | ({OTHER: min(rest, limits.MAX_TALLY)} if rest else {})
