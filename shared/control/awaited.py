"""Describe to operators which members a round waits for, and for how long."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from fleetfed.shared.clock import format_countdown
from fleetfed.shared.system.console import printable
from fleetfed.shared.trust.device_names import name_order
from fleetfed.shared.wire.messages import MissingAnswer, Status
from fleetfed.shared.wire.topics import CLOUD_SITE

_NAMED: Final = 5
"""Most awaited members that are named; the others are only counted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Naming:
    """What an operator calls members.

    Attributes:
        names: The result of `display_names`. A member without a name is shown by its ID.
        sites: The fleet's sites, or none if they are unknown. A fleet's only site is not shown.
    """

    names: Mapping[str, str] = field(default_factory=dict)
    sites: frozenset[str] = frozenset()


BY_ID: Final = Naming()


def awaited(status: Status, *, now: int, naming: Naming = BY_ID) -> str:
    """Return the members that the open round waits for, and for how much longer; empty for none."""
    members = [each for each in status.missing if each.until]
    if not members:
        return ""
    unnamed = max(len(members), status.expected - status.accepted) - _NAMED
    others = f" and {unnamed} more" if unnamed > 0 else ""
    left = max(0, max(each.until for each in members) - now)
    return f"{_names(members[:_NAMED], naming)}{others}, at most {format_countdown(left)} more"


def absent(status: Status, *, naming: Naming = BY_ID) -> str:
    """Return the members that rounds do not wait for, since they missed the last ones; empty for none."""
    return _names([each for each in status.missing if not each.until], naming)


def _names(members: Sequence[MissingAnswer], naming: Naming) -> str:
    sites = naming.sites.union(each.site for each in members) - {CLOUD_SITE}
    has_one_site = bool(naming.sites) and len(sites) == 1
    texts = []
    for each in members:
        name = naming.names.get(each.member, each.member)
        if has_one_site or each.site == CLOUD_SITE:
            texts.append(name)
        else:
            texts.append(f"{name} ({each.site})")
    # Gateways claim the IDs and sites, so they may contain control characters.
    return printable(", ".join(sorted(texts, key=name_order)))
