"""Describe the states of sites to operators."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from fleetfed.shared.wire.messages import SiteState

_PHRASE_BY_STATE: Final = {
    SiteState.READY: "is ready",
    SiteState.NO_DEVICES: "has none of its usual devices",
    SiteState.SLEEPING: "is asleep",
    SiteState.NOT_READY: "has a gateway that is not ready",
    SiteState.DOWN: "is down",
    SiteState.UNREACHABLE: "is behind a parent that is down",
    SiteState.INVITED: "was invited and has never connected",
}


def describe_sites(states: Mapping[str, SiteState]) -> list[str]:
    """Return a line for each site.

    >>> describe_sites({"north": SiteState.DOWN, "south": SiteState.UNREACHABLE})
    ['site north is down', 'site south is behind a parent that is down']
    """
    return [f"site {site} {_PHRASE_BY_STATE[state]}" for site, state in states.items()]
