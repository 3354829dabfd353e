"""Find the problems that an operator should solve, each with the command that solves it. This module does no I/O.

Problems are not correlated with each other. For example, a lost device is not linked to the round that waits for it.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from fleetfed.sdk.client.dashboard.view import Site, View
from fleetfed.shared.clock import Milliseconds, format_duration
from fleetfed.shared.control import aborts, cohorts
from fleetfed.shared.control.commands import UnquarantineDevice
from fleetfed.shared.control.replies import DeviceRow, RoundRow
from fleetfed.shared.control.tables import Table
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.device_names import name_order
from fleetfed.shared.wire.messages import MemberState, Outcome, ShortSite, SiteState

_MAX_DEVICE_NAMES_PER_MESSAGE: Final = 3
"""A message names at most this many devices, and only counts the rest."""
_TOLERATED_LOST_DEVICE_FRACTION: Final = 0.05
"""Lost devices are reported only above this fraction of a site, because among hundreds a few are always lost."""
_MAX_VERSION_LAG: Final = 3
"""A site may lag by a few versions, because patches take time to arrive."""
_SEPARATELY_REPORTED_NOTES: Final = frozenset({"quarantined", "its gateway is offline"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Remedy:
    """A command that solves a problem, or shows its details.

    Attributes:
        line: The command line.
        label: The label of a button that does the same. It is empty if the command only shows details.
        command, arguments: The request that the button sends.
    """

    line: str
    label: str = ""
    command: str = ""
    arguments: Table = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Trouble:
    """A problem that an operator should solve.

    Attributes:
        what: the problem, as one sentence.
        why: further details and the impact. Commands in it are in backticks.
        severe: whether it affects a whole site or all rounds.
    """

    what: str
    why: str = ""
    severe: bool = False
    remedy: Remedy | None = None


def find_trouble(view: View, *, now: Milliseconds) -> tuple[Trouble, ...]:
    """Return the problems of a fleet, the worst first.

    Args:
        view: the state of the fleet.
        now: unix milliseconds.
    """
    problems = [
        *_coordinator_problems(view),
        *_site_problems(view, now),
        *_undersized_site_problems(view),
        *_lost_device_problems(view, now),
        *_quarantine_problems(view),
        *_device_note_problems(view),
        *_last_round_problems(view),
        *(Trouble(what=_join_as_sentence(warning)) for warning in view.warnings),
    ]
    return tuple(sorted(problems, key=lambda trouble: not trouble.severe))


def _coordinator_problems(view: View) -> Iterator[Trouble]:
    if view.problem:
        summary = "This view is out of date." if view.status else "The coordinator is not responding."
        yield Trouble(what=summary, why=_join_as_sentence(view.problem), severe=True)


def _site_problems(view: View, now: Milliseconds) -> Iterator[Trouble]:
    latest = 0 if view.status is None else view.status.version
    for site in view.sites:
        name = site.site
        gateway = site.id
        show = Remedy(line=f"fleetfed fleet show {shlex.quote(gateway)}")
        if site.state is SiteState.UNREACHABLE:
            continue
        if site.state is SiteState.INVITED:
            details = f"Its gateway {gateway} must join with its invitation."
            yield Trouble(what=f"Site {name} was invited and has never connected.", why=details, remedy=show)
        elif site.state is SiteState.NO_DEVICES:
            details = f"Its gateway {gateway} is connected. The devices are off, or cannot reach it."
            yield Trouble(what=f"Site {name} has none of its usual devices.", why=details, severe=True, remedy=show)
        elif not site.state.is_present:
            yield Trouble(what=f"Site {name} is down.", why=_outage(view, site, now), severe=True, remedy=show)
        elif 0 < site.model_version < latest - _MAX_VERSION_LAG:
            yield Trouble(what=f"Site {name} is {latest - site.model_version} versions behind.", remedy=show)
        for note in site.notes:
            yield Trouble(what=f"Gateway {gateway}: {note}.", remedy=show)


def _outage(view: View, site: Site, now: Milliseconds) -> str:
    """Describe a site that is down, and name the sites behind it."""
    if site.state is SiteState.NOT_READY:
        text = f"Its gateway {site.id} is connected, but not ready."
    else:
        text = f"The last contact with its gateway {site.id} was {format_duration(now - site.last_contact)} ago."
    text += " Its devices keep their updates until it is back."
    cut_off = [site.site]
    for other in view.sites:
        if other.state is SiteState.UNREACHABLE and other.parent in cut_off:
            cut_off.append(other.site)
    if len(cut_off) > 1:
        text += f" Unreachable behind it: {', '.join(cut_off[1:])}."
    return text


def _lost_device_problems(view: View, now: Milliseconds) -> Iterator[Trouble]:
    has_several_sites = len(view.naming.sites) > 1
    lost_by_gateway: dict[str, list[DeviceRow]] = defaultdict(list)
    for device in view.devices:
        if device.state == MemberState.LOST:
            lost_by_gateway[device.gateway].append(device)
    for site in view.sites:
        devices = lost_by_gateway[site.id]
        count = max(site.lost, len(lost_by_gateway[site.id]))
        if site.state is not SiteState.READY or count <= _TOLERATED_LOST_DEVICE_FRACTION * site.devices:
            continue
        name = site.site
        location = f" in {name}" if has_several_sites else ""
        last_heard_ms = max((device.heard or device.since for device in devices), default=0)
        last_heard_text = f" Last heard {format_duration(now - last_heard_ms)} ago." if last_heard_ms else ""
        yield Trouble(
            what=f"{_format_device_names(view, devices, count)}{location} {'is' if count == 1 else 'are'} lost.",
            why=f"The likely cause is a power failure, a network outage or a crash.{last_heard_text}",
            remedy=Remedy(line=f"fleetfed fleet devices --site {shlex.quote(name)} --state lost"),
        )


def _undersized_site_problems(view: View) -> Iterator[Trouble]:
    """Report each site that is below the minimum cohort. If it has a quarantined device, offer to unquarantine it."""
    reasons = {row.device: row.reason for row in view.quarantined}
    for site in _undersized_sites(view):
        device = next(iter(site.quarantined), "")
        named_site = replace(site, quarantined=tuple(map(view.name_of, site.quarantined)))
        details = _join_as_sentence(
            cohorts.describe_shortage(named_site), reasons.get(device, "") if device else cohorts.remedy(site)
        )
        remedy = _unquarantine_remedy(device) if device else None
        yield Trouble(what=f"Site {site.site} is excluded from rounds.", why=details, severe=True, remedy=remedy)


def _quarantine_problems(view: View) -> Iterator[Trouble]:
    already_reported = {device for site in _undersized_sites(view) for device in site.quarantined[:1]}
    for row in view.quarantined:
        device = row.device
        if device not in already_reported:
            yield Trouble(
                what=f"{view.name_of(device)} is quarantined.",
                why=_join_as_sentence(row.reason),
                remedy=_unquarantine_remedy(device),
            )


def _undersized_sites(view: View) -> tuple[ShortSite, ...]:
    """Return the sites that are too small, except offline ones, which `_site_problems` reports."""
    offline_sites = {site.site for site in view.sites if site.state is not SiteState.READY}
    return (
        ()
        if view.status is None
        else tuple(site for site in view.status.below_cohort if site.site not in offline_sites)
    )


def _unquarantine_remedy(device: str) -> Remedy:
    return Remedy(
        line=f"fleetfed fleet unquarantine {shlex.quote(device)}",
        label="Unquarantine",
        command=UnquarantineDevice.command.value,
        arguments=UnquarantineDevice(id=device).arguments(),
    )


def _device_note_problems(view: View) -> Iterator[Trouble]:
    devices_by_note: dict[str, list[DeviceRow]] = defaultdict(list)
    for device in view.devices:
        for note in device.notes:
            if note not in _SEPARATELY_REPORTED_NOTES:
                devices_by_note[note].append(device)
    for note, devices in devices_by_note.items():
        line = f"fleetfed fleet show {shlex.quote(devices[0].id)}" if len(devices) == 1 else "fleetfed fleet devices"
        yield Trouble(what=f"{_format_device_names(view, devices, len(devices))}: {note}.", remedy=Remedy(line=line))


def _last_round_problems(view: View) -> Iterator[Trouble]:
    if not view.rounds:
        return
    row = view.rounds[-1]
    remedy = row.remedy or ""
    if row.outcome == Outcome.ABORTED:
        details = _join_as_sentence(aborts.explain(row), remedy)
        # The fleet soon recovers from one aborted round. Two in a row mean that it is not learning.
        severe = [recent.outcome for recent in view.rounds[-2:]] == [Outcome.ABORTED] * 2
        yield Trouble(what=f"Round {row.round} produced no version.", why=details, severe=severe)
    elif (missing := aborts.describe_absences(row)) and not (len(missing) == 1 and _is_already_reported(view, row)):
        yield Trouble(what=f"Round {row.round} lacked some devices.", why=_join_as_sentence(*missing, remedy))


def _is_already_reported(view: View, row: RoundRow) -> bool:
    """Return whether `_undersized_site_problems` reports why a round left devices out."""
    return bool(_undersized_sites(view)) and row.excluded.keys() == {RejectReason.BELOW_MINIMUM}


def _format_device_names(view: View, devices: Sequence[DeviceRow], count: int) -> str:
    """Return the names of the first devices, and the number of the others."""
    if not devices:
        return f"{count:,} devices"
    names = sorted((view.name_of(device.id) for device in devices), key=name_order)[:_MAX_DEVICE_NAMES_PER_MESSAGE]
    return " and ".join([", ".join(names), *([f"{count - len(names):,} more"] if count > len(names) else [])])


def _join_as_sentence(*parts: str) -> str:
    text = "; ".join(filter(None, parts))
    return f"{text[:1].upper()}{text[1:].rstrip('.')}." if text else ""
