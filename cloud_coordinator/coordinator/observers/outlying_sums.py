"""Warn about a site whose sum stands out, and about a robust rule that has too few sums to act on."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Final

from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.training.metrics import site_label
from fleetfed.shared.aggregate.robust import MIN_INPUTS, OUTLYING_SUM
from fleetfed.shared.wire.messages import Robust

_log = logging.getLogger(__name__)

_SHOWN: Final = 20
"""Rounds for which a warning stays in the status."""
_MAX_WARNINGS: Final = 10
"""Most warnings in the status."""


class OutlyingSumObserver(Observer):
    """Keeps the last warning about each site in memory. It changes no sum, because an odd site may be honest."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[int, str]] = {}

    def record(self, result: ClosedRound) -> Findings:
        """Compare the sums of a round that made a version."""
        number = result.record.number
        self._last = {name: each for name, each in self._last.items() if number - each[0] < _SHOWN}
        for name, found in _compare(result) if result.made else ():
            text = f"round {number}: {found}. See docs/how-to/robust-aggregation.md"
            _log.warning("%s", text)
            self._last[name] = number, text
        return Findings()

    def warnings(self) -> list[str]:
        """Return the warnings of the recent rounds."""
        return [text for _, text in sorted(self._last.values())[-_MAX_WARNINGS:]]


def _compare(result: ClosedRound) -> Iterator[tuple[str, str]]:
    """Yield each warning with the gateway that it is about, which is empty for the whole fleet."""
    norms = result.sum.relative_norms()
    is_robust = result.sum.robust_mean() is not None
    if result.config.aggregation.robust is not Robust.NONE and not is_robust:
        yield "", f"`robust` needs the sums of {MIN_INPUTS} direct gateways to resist a false one, but had {len(norms)}"
    for each in result.exchanges:
        if (times := norms.get(each.gateway, 0.0)) > OUTLYING_SUM:
            site = site_label(sorted({member.site for member in each.members}))
            what = f"the sum of site {site} (gateway {each.gateway}) stands out with {times:.3g} times the median norm"
            yield each.gateway, f"{what}. {'The robust rule limited it' if is_robust else 'It was counted'}"
