"""Warn instead of acting when a secure round has too few sums to confirm a report (`training.votes`)."""

from __future__ import annotations

import logging
from typing import Final

from fleetfed.shared.aggregate.meta import Report

_log = logging.getLogger(__name__)

WHY: Final = (
    "There are fewer masked sums than minimum_sums, and one device can falsify its sum. Add direct gateways, "
    "or set aggregation.minimum_sums = 1 to trust every device"
)
CANNOT_END: Final = (
    f"the target and early stopping cannot end this run. {WHY}. Alternatively, configure a [validation] set"
)
_SHOWN: Final = 20
"""Rounds for which a warning stays in the status."""


class UnconfirmedWarnings:
    """The last warning of each kind, in memory; the log has all of them."""

    def __init__(self) -> None:
        self._last: dict[Report, tuple[int, str]] = {}

    def add(self, kind: Report, what: str, *, round_: int) -> None:
        """Log the devices' report, and the action that was skipped."""
        self._last[kind] = round_, f"unconfirmed in round {round_}: {what}. {WHY}"
        _log.warning("%s", self._last[kind][1])

    def warnings(self, last_round: int) -> list[str]:
        """Return the warnings of the recent rounds."""
        return [text for round_, text in self._last.values() if last_round - round_ < _SHOWN]
