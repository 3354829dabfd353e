"""Report the sites that a parent gateway left out because a child gateway's sum was missing."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.shared.system.console import printable
from fleetfed.shared.wire import codec, limits

_log = logging.getLogger(__name__)

_LEFT_OUT_SITES_DOCUMENT: Final = "left_out_sites"
_WARNING_LIFETIME_ROUNDS: Final = 10
"""A site that takes no part in this many rounds is no longer named. It may have been removed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Omission:
    """The last round that left out a site, and the child gateway whose sum was missing."""

    round: int
    gateway: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Omissions:
    """The sites that have not counted since they were left out, latest first."""

    sites: dict[str, Omission] = field(default_factory=dict)


class LeftOutSiteObserver(Observer):
    """Warns about each site that was left out, until it counts again."""

    def __init__(self, *, context: Context) -> None:
        self._store = context.store
        stored = self._store.decoded_document(_LEFT_OUT_SITES_DOCUMENT, Omissions, description="left-out sites")
        self._omissions = (stored or Omissions()).sites

    def record(self, result: ClosedRound) -> Findings:
        """Add the sites that were left out to the round's row, and keep them for the status."""
        number = result.record.number
        left_out = {site: child for exchange in result.exchanges for site, child in exchange.left_out.items()}
        left_out = dict(sorted(left_out.items())[: limits.MAX_LISTED_MISSING_MEMBERS])
        if not left_out and not self._omissions:
            return Findings()

        omissions = {site: Omission(round=number, gateway=child) for site, child in left_out.items()}
        for warning in _describe(omissions):
            _log.warning("%s", warning)
        counted = {member.site for exchange in result.exchanges for member in exchange.contributors}
        for site, omission in self._omissions.items():
            if site not in counted and number - omission.round < _WARNING_LIFETIME_ROUNDS:
                omissions.setdefault(site, omission)
        self._omissions = dict(islice(omissions.items(), limits.MAX_LISTED_MISSING_MEMBERS))
        self._store.put_document(_LEFT_OUT_SITES_DOCUMENT, codec.encode(Omissions(sites=self._omissions)))
        return Findings(report={"left_out": left_out} if left_out else {})

    def warnings(self) -> Iterator[str]:
        """Yield one warning for each child gateway whose sum was missing."""
        return _describe(self._omissions)


def _describe(omissions: dict[str, Omission]) -> Iterator[str]:
    sites_by_omission: defaultdict[Omission, list[str]] = defaultdict(list)
    for site, omission in omissions.items():
        sites_by_omission[omission].append(site)
    for omission, sites in sites_by_omission.items():
        # The ID comes unverified from a gateway, so it may contain control characters.
        gateway = printable(omission.gateway)
        noun = "site" if len(sites) == 1 else "sites"
        yield (
            f"round {omission.round} left out {noun} {', '.join(sites)}, because the parent of gateway {gateway} "
            "got no sum from it. See docs/how-to/sites.md#if-a-child-gateway-fails"
        )
