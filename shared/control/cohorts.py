"""Describe to operators which sites are too small for secure aggregation, and what to do."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from typing import Final

from fleetfed.shared.errors import DATA_MISTAKES, DataProblem
from fleetfed.shared.wire.messages import ShortSite

_MIN_MASKED_DEVICES: Final = 2
"""No setting can lower this, because the sum of one device would be its update."""
_POLICY_HINT: Final = " for one run, if the policy allows it (`fleetfed keys policy set`)"


def describe_shortage(site: ShortSite) -> str:
    """Return how many devices or owners a site lacks, why, and the consequence.

    >>> site = ShortSite(site="north", devices=4, needed=5, reasons={"quarantined": 1}, quarantined=("d-03",))
    >>> describe_shortage(site)
    'site north has 4 of the 5 devices that secure aggregation needs, so it is excluded (quarantined: d-03)'
    """
    if site.devices < site.needed:
        available = f"{site.devices} of the {site.needed} devices that secure aggregation needs"
    else:
        available = f"devices from {site.owners} of the {site.owners_needed} owners that secure aggregation needs"
    reasons = {reason: str(count) for reason, count in site.reasons.items()}
    if site.quarantined:
        unnamed = site.reasons.get("quarantined", 0) - len(site.quarantined)
        reasons["quarantined"] = ", ".join(site.quarantined) + (f" and {unnamed} more" if unnamed > 0 else "")
    reasons_text = "; ".join(f"{reason.replace('_', ' ')}: {devices}" for reason, devices in reasons.items())
    return f"site {site.site} has {available}, so it is excluded{f' ({reasons_text})' if reasons_text else ''}"


def remedy(site: ShortSite) -> str:
    """Return what an operator can do about a site that is too small.

    >>> remedy(ShortSite(site="north", devices=1, needed=5, quarantined=("d-03",)))
    '`fleetfed fleet unquarantine d-03` lifts the quarantine'
    >>> remedy(ShortSite(site="north", devices=4, needed=5, reasons={"data_wrong_unit": 1}))
    '`fleetfed fleet devices --site north` shows the missing devices, or correct their data'
    """
    remedies = []
    if site.quarantined:
        remedies.append(f"`fleetfed fleet unquarantine {shlex.quote(site.quarantined[0])}` lifts the quarantine")
    elif site.reasons:
        remedies.append(f"`fleetfed fleet devices --site {shlex.quote(site.site)}` shows the missing devices")
    if not DATA_MISTAKES.keys().isdisjoint(site.reasons):
        remedies.append("correct their data")
        if DataProblem.WRONG_LABELS in site.reasons:
            remedies.append("confirm their labels with `fleetfed round start --allow-low-score`")
    elif site.devices >= site.needed:
        remedies.append(f"`fleetfed round start --minimum-owners {site.owners}` lowers the minimum{_POLICY_HINT}")
    elif site.devices >= _MIN_MASKED_DEVICES:
        remedies.append(f"`fleetfed round start --minimum-cohort {site.devices}` lowers the minimum{_POLICY_HINT}")
    if not site.reasons and not site.quarantined:
        remedies.append("let its devices share a gateway with others, so that they form a cohort")
    return ", or ".join(remedies)


def cohort_warnings(sites: Iterable[ShortSite]) -> list[str]:
    """Return a line with a remedy for each site that is too small for secure aggregation."""
    return [f"{describe_shortage(site)}: {remedy(site)}" for site in sites]
