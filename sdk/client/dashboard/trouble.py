"""Find the problems that an operator should solve, each with the command that solves it. Pure.

Each message reports only its own source. For example, a lost device is not linked to the round that waits for it.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from fleetfed.sdk.client.dashboard.view import View
from fleetfed.shared.clock import format_duration
from fleetfed.shared.control import aborts, cohorts
from fleetfed.shared.control.commands import UnquarantineDevice
from fleetfed.shared.control.replies import DeviceRow, RoundRow
from fleetfed.shared.control.tables import Table
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.device_names import name_order
from fleetfed.shared.wire.messages import MemberState, Outcome, ShortSite

_NAMED: Final = 3
"""Devices that a sentence names; the others are counted."""
_MANY: Final = 0.05
"""Part of a site's devices that must be lost before the site is named: of hundreds, some always are."""
_BEHIND: Final = 3
"""Versions by which a site may be behind: patches take a while."""
_ELSEWHERE: Final = frozenset({"quarantined", "its gateway is offline"})
"""Notes on devices that have a sentence of their own."""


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


def find_trouble(view: View, *, now: int) -> tuple[Trouble, ...]:
    """Return the problems of a fleet, the worst first.

    Args:
        view: the state of the fleet.
        now: unix milliseconds.
    """
    found = [
        *_answers(view),
        *_sites(view, now),
        *_too_small(view),
        *_lost(view, now),
        *_quarantined(view),
        *_notes(view),
        *_last_round(view),
        *(Trouble(what=_sentence(warning)) for warning in view.warnings),
    ]
    return tuple(sorted(found, key=lambda trouble: not trouble.severe))


def _answers(view: View) -> Iterator[Trouble]:
    if view.problem:
        what = "This view is out of date." if view.status else "The coordinator is not responding."
        yield Trouble(what=what, why=_sentence(view.problem), severe=True)


def _sites(view: View, now: int) -> Iterator[Trouble]:
    latest = 0 if view.status is None else view.status.version
    for site in view.sites:
        name = site.name
        gateway = site.id
        show = Remedy(line=f"fleetfed fleet show {shlex.quote(gateway)}")
        if site.state not in (MemberState.READY, MemberState.SLEEPING):
            since = f"{format_duration(now - site.since)} ago" if site.since else "unexpectedly"
            why = f"Its gateway {gateway} went offline {since}. Its devices keep their updates until it is back."
            yield Trouble(what=f"Site {name} is offline.", why=why, severe=True, remedy=show)
        elif 0 < (version := site.model_version or 0) < latest - _BEHIND:
            yield Trouble(what=f"Site {name} is {latest - version} versions behind.", remedy=show)
        for note in site.notes or ():
            yield Trouble(what=f"Gateway {gateway}: {note}.", remedy=show)


def _lost(view: View, now: int) -> Iterator[Trouble]:
    has_several_sites = len(view.naming.sites) > 1
    named: dict[str, list[DeviceRow]] = defaultdict(list)
    for device in view.devices:
        if device.state == MemberState.LOST:
            named[device.gateway].append(device)
    for site in view.sites:
        devices = named[site.id]
        count = max(site.lost or 0, len(named[site.id]))
        if site.state != MemberState.READY or count <= _MANY * (site.devices or 0):
            continue
        name = site.name
        where = f" in {name}" if has_several_sites else ""
        heard = max((device.heard or device.since for device in devices), default=0)
        last = f" Last heard {format_duration(now - heard)} ago." if heard else ""
        yield Trouble(
            what=f"{_names(view, devices, count)}{where} {'is' if count == 1 else 'are'} lost.",
            why=f"The likely cause is a power failure, a network outage or a crash.{last}",
            remedy=Remedy(line=f"fleetfed fleet devices --site {shlex.quote(name)} --state lost"),
        )


def _too_small(view: View) -> Iterator[Trouble]:
    """Return the sites without a counted device, with the quarantined device that could fix that."""
    reasons = {row.device: row.reason for row in view.quarantined}
    for site in _short_sites(view):
        device = next(iter(site.quarantined), "")
        named = replace(site, quarantined=tuple(map(view.name_of, site.quarantined)))
        why = _sentence(cohorts.shortage(named), reasons.get(device, "") if device else cohorts.remedy(site))
        remedy = _unquarantine(device) if device else None
        yield Trouble(what=f"Site {site.site} is excluded from rounds.", why=why, severe=True, remedy=remedy)


def _quarantined(view: View) -> Iterator[Trouble]:
    told = {device for site in _short_sites(view) for device in site.quarantined[:1]}
    for row in view.quarantined:
        device = row.device
        if device not in told:
            yield Trouble(
                what=f"{view.name_of(device)} is quarantined.",
                why=_sentence(row.reason),
                remedy=_unquarantine(device),
            )


def _short_sites(view: View) -> tuple[ShortSite, ...]:
    """Return the sites that are too small, except those that are offline, which `_sites` reports."""
    away = {site.site for site in view.sites if site.state != MemberState.READY}
    return () if view.status is None else tuple(site for site in view.status.below_cohort if site.site not in away)


def _unquarantine(device: str) -> Remedy:
    return Remedy(
        line=f"fleetfed fleet unquarantine {shlex.quote(device)}",
        label="Unquarantine",
        command=UnquarantineDevice.command.value,
        arguments=UnquarantineDevice(id=device).arguments(),
    )


def _notes(view: View) -> Iterator[Trouble]:
    noted: dict[str, list[DeviceRow]] = defaultdict(list)
    for device in view.devices:
        for note in device.notes:
            if note not in _ELSEWHERE:
                noted[note].append(device)
    for note, devices in noted.items():
        line = f"fleetfed fleet show {shlex.quote(devices[0].id)}" if len(devices) == 1 else "fleetfed fleet devices"
        yield Trouble(what=f"{_names(view, devices, len(devices))}: {note}.", remedy=Remedy(line=line))


def _last_round(view: View) -> Iterator[Trouble]:
    if not view.rounds:
        return
    row = view.rounds[-1]
    remedy = row.remedy or ""
    if row.outcome == Outcome.ABORTED:
        why = _sentence(aborts.explain(row), remedy)
        # One aborted round is soon made up for. Two in a row mean that the fleet is not learning.
        severe = [each.outcome for each in view.rounds[-2:]] == [Outcome.ABORTED] * 2
        yield Trouble(what=f"Round {row.round} produced no version.", why=why, severe=severe)
    elif (missing := aborts.absences(row)) and not (len(missing) == 1 and _is_told(view, row)):
        yield Trouble(what=f"Round {row.round} lacked some devices.", why=_sentence(*missing, remedy))


def _is_told(view: View, row: RoundRow) -> bool:
    """Return whether `_too_small` reports why a round left devices out."""
    return bool(_short_sites(view)) and row.excluded.keys() == {RejectReason.BELOW_MINIMUM}


def _names(view: View, devices: Sequence[DeviceRow], count: int) -> str:
    """Return the names of the first devices, and the number of the others."""
    if not devices:
        return f"{count:,} devices"
    names = sorted((view.name_of(device.id) for device in devices), key=name_order)[:_NAMED]
    return " and ".join([", ".join(names), *([f"{count - len(names):,} more"] if count > len(names) else [])])


def _sentence(*parts: str) -> str:
    text = "; ".join(filter(None, parts))
    return f"{text[:1].upper()}{text[1:].rstrip('.')}." if text else ""
