"""Describe to operators which members a round waits for, and for how long."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from fleetfed.shared.clock import Milliseconds, format_countdown
from fleetfed.shared.system.console import printable
from fleetfed.shared.trust.device_names import name_order
from fleetfed.shared.wire.messages import MissingAnswer, Status
from fleetfed.shared.wire.topics import CLOUD_SITE

_MAX_NAMED_MEMBERS: Final = 5
"""Further awaited members are only counted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Naming:
    """The names under which members are shown to an operator.

    Attributes:
        names: The result of `display_names`. A member without a name is shown by its ID.
        sites: The fleet's sites; empty if they are unknown. If the fleet has only one site, its name is omitted.
    """

    names: Mapping[str, str] = field(default_factory=dict)
    sites: frozenset[str] = frozenset()


NAMING_BY_ID: Final = Naming()


def describe_awaited(status: Status, *, now: Milliseconds, naming: Naming = NAMING_BY_ID) -> str:
    """Return the members that the open round waits for, and for how much longer; empty for none."""
    members = [missing for missing in status.missing if missing.until]
    if not members:
        return ""
    unnamed_count = max(len(members), status.expected - status.accepted) - _MAX_NAMED_MEMBERS
    others = f" and {unnamed_count} more" if unnamed_count > 0 else ""
    remaining_ms = max(0, max(missing.until for missing in members) - now)
    return (
        f"{_format_names(members[:_MAX_NAMED_MEMBERS], naming)}{others}, at most {format_countdown(remaining_ms)} more"
    )


def describe_absent(status: Status, *, naming: Naming = NAMING_BY_ID) -> str:
    """Return the members that rounds do not wait for, since they missed recent rounds; empty for none."""
    return _format_names([missing for missing in status.missing if not missing.until], naming)


def _format_names(members: Sequence[MissingAnswer], naming: Naming) -> str:
    sites = naming.sites.union(missing.site for missing in members) - {CLOUD_SITE}
    has_one_site = bool(naming.sites) and len(sites) == 1
    texts = []
    for missing in members:
        name = naming.names.get(missing.member, missing.member)
        if has_one_site or missing.site == CLOUD_SITE:
            texts.append(name)
        else:
            texts.append(f"{name} ({missing.site})")
    # The IDs and sites come unverified from gateways, so they may contain control characters.
    return printable(", ".join(sorted(texts, key=name_order)))
