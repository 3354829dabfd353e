"""The authority's signed list of sites. It tells the coordinator which sites exist, and who may report on them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from fleetfed.shared.schema import Length
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.fields import Count, Id


@dataclass(frozen=True, slots=True, kw_only=True)
class SitePlace:
    """A site's place in the fleet.

    Attributes:
        site: the site's id.
        parent: the site that its gateway reports to; ``_`` for the coordinator.
        gateway, serial: the id of its gateway, and the serial number of that gateway's certificate.
    """

    site: Id
    parent: Id
    gateway: Id
    serial: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteList:
    """The sites whose gateways the authority has issued and not revoked.

    Attributes:
        version: grows with every change. It is at least the time of signing in unix milliseconds, so a key directory
            that was restored from a backup can sign a newer list.
    """

    version: Count
    sites: Annotated[tuple[SitePlace, ...], Length(0, limits.MAX_SITES)] = ()
