"""Find the devices that make a gateway's masked sums invalid, by leaving some out of later rounds. Pure.

An invalid sum does not show who spoiled it, and a round reveals only one sum. So each round is one test:

1. Some devices are left out. If the sum fails without them, they return and others are left out.
2. Once a sum is valid, half of those devices return on trial. They stay if the sums stay valid. Otherwise they are left
   out again and split in half, and each half gets its own trial.
3. If the trial of a single unit (usually one device) fails, that unit is a suspect. It gets another trial after
   `VALID_SUMS_BEFORE_SUSPECT_RETRIAL` valid sums.

A suspect is not proven guilty: a gateway can frame a device by spoiling exactly the sums that include it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import chain
from typing import Final

from fleetfed.shared.wire import limits
from fleetfed.shared.wire.envelope import digest

VALID_SUMS_BEFORE_SUSPECT_RETRIAL: Final = 20
"""After this many further valid sums, suspects return on trial, or a search without suspects ends."""
_MAX_VALID_SUMS_PER_TRIAL: Final = 16
_MAX_LEFT_OUT_DEVICES: Final = limits.MAX_QUARANTINED_DEVICES // 2
"""Devices that are left out go on the plan's quarantine list, whose length is limited."""

Unit = tuple[str, ...]
"""Devices that are left out together: one device, or all devices of a site that cannot spare one."""
Group = tuple[Unit, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Roster:
    """The devices below one direct gateway that can take part, and what each site's sum needs.

    Attributes:
        devices: The site and the owner of each device.
        cohort: The fewest devices that a site needs.
        owners: The fewest distinct owners that a site needs.
    """

    devices: Mapping[str, tuple[str, str]]
    cohort: int
    owners: int

    def units(self, devices: Collection[str]) -> set[Unit]:
        """Return the smallest units in which these devices can be left out."""
        sites: defaultdict[str, list[str]] = defaultdict(list)
        for device, (site, _) in sorted(self.devices.items()):
            sites[site].append(device)
        whole_site_units = {
            device: tuple(site_devices)
            for site_devices in sites.values()
            if len(site_devices) <= self.cohort
            for device in site_devices
        }
        return {whole_site_units.get(device, (device,)) for device in devices}

    def spare(self, units: Iterable[Unit]) -> Group:
        """Return the units that can be left out together, chosen greedily in the given order.

        Each site must keep enough devices and owners. A whole site may be left out only if another site remains.
        """
        sites: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for site, owner in self.devices.values():
            sites[site][owner] += 1
        spared = []
        for unit in units:
            if present := [self.devices[device] for device in unit if device in self.devices]:
                site = present[0][0]
                remaining = sites[site] - Counter(owner for _, owner in present)
                is_enough = remaining.total() >= self.cohort and len(remaining) >= self.owners
                if not (is_enough if remaining else sum(map(bool, sites.values())) > 1):
                    continue
                sites[site] = remaining
            spared.append(unit)
        return tuple(spared)


@dataclass(frozen=True, slots=True, kw_only=True)
class Search:
    """The search below one direct gateway. It is durable.

    Attributes:
        groups: Units that wait for their trial. The first group is next.
        suspects: Units that failed their trial, and remain left out.
        valid: The number of valid sums since the last invalid one.
        passed: The number of valid sums in the current trial, or since the last trial.
        trial_length: The number of valid sums needed to pass a trial. It grows if the fault does not show in every
            round.
        sweep: The number of completed sweeps. A sweep gives every device one turn at being left out.
        tried: Devices that have had their turn in this sweep.
    """

    groups: tuple[Group, ...] = ()
    suspects: Group = ()
    valid: int = 0
    passed: int = 0
    trial_length: int = 1
    sweep: int = 0
    tried: tuple[str, ...] = ()

    @property
    def _is_trying(self) -> bool:
        """Whether a trial is running, because enough sums were valid with all groups left out.

        The next failure can then be blamed on the trial. Each suspect doubles the number of valid sums needed, because
        many suspects are a sign that the fault is elsewhere.
        """
        return self.valid >= min(self.trial_length << len(self.suspects), _MAX_VALID_SUMS_PER_TRIAL)

    def left_out(self, roster: Roster) -> list[str]:
        """Return the devices that the next round leaves out. A site that has shrunk keeps enough for its cohort."""
        waiting = self.groups[1:] if self._is_trying else self.groups
        return list(chain(*roster.spare(chain(self.suspects, *waiting))))

    def after_valid_sum(self) -> Search | None:
        """Return the search after a valid sum, or None if it is over."""
        updated = replace(self, valid=self.valid + 1)
        if not self._is_trying:
            return updated
        if self.passed + 1 < (self.trial_length if self.groups else VALID_SUMS_BEFORE_SUSPECT_RETRIAL):
            return replace(updated, passed=self.passed + 1)
        return updated.readmit()

    def readmit(self) -> Search | None:
        """Let the first group return, or else retry the suspects. Return None if nobody is left out."""
        if self.groups:
            return replace(self, groups=self.groups[1:], passed=0)
        retried = tuple((unit,) for unit in self.suspects)
        return replace(self, groups=retried, suspects=(), passed=0) if retried else None

    def after_invalid_sum(self, members: Collection[str], roster: Roster) -> Search:
        """Return the search after an invalid sum of these devices."""
        updated = replace(self, valid=0, passed=0)
        on_trial = self.groups[0] if self._is_trying and self.groups else ()
        if blamed := tuple(unit for unit in on_trial if any(device in members for device in unit)):
            return replace(updated, groups=self.groups[1:])._narrow(blamed)
        if self.valid:
            # The fault is among devices that were in valid sums, so it does not show in every round.
            updated = replace(updated, trial_length=min(2 * self.trial_length, _MAX_VALID_SUMS_PER_TRIAL))
        return updated._leave_out_others(members, roster)

    def _narrow(self, units: Group) -> Search:
        if len(units) == 1:
            return replace(self, suspects=(*self.suspects, *units))
        half = len(units) // 2
        return replace(self, groups=(units[:half], units[half:], *self.groups))

    def _leave_out_others(self, members: Collection[str], roster: Roster) -> Search:
        # Devices that were left out remain candidates, because there may be several faulty ones.
        units = roster.units({*members, *(device for device in self.left_out(roster) if device in roster.devices)})
        sweep = self.sweep
        tried = set(self.tried)
        if not roster.spare(unit for unit in units if unit[0] not in tried):
            sweep = sweep + 1
            tried = set()

        def sort_key(unit: Unit) -> tuple[bool, bytes, Unit]:
            return unit[0] in tried, digest(f"{sweep} {unit[0]}".encode()) if sweep else b"", unit

        # The first sweep finds a single faulty device. Several faulty devices must be left out at the same time, so
        # later sweeps shuffle the order and leave out more.
        max_units = min(len(units) - len(units) // (2 + sweep), _MAX_LEFT_OUT_DEVICES)
        chosen = roster.spare(sorted(units, key=sort_key))[:max_units]
        if not chosen:
            return self
        return replace(self, groups=(), suspects=(), sweep=sweep, tried=tuple(sorted(tried.union(*chosen))))._narrow(
            chosen
        )
