"""Report the devices that have found a mistake in their data, and make releases wait for a widespread wrong unit.

Wrong labels stop at their device. A wrong unit usually comes with an update to many devices, and those without the
right classes cannot notice it. They keep training, and their held-out examples approve of the result.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Final

from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.quarantine_list import QuarantineList
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.shared.errors import DATA_MISTAKES, DataProblem
from fleetfed.shared.wire.devices import DeviceList

_MIN_WRONG_UNIT_DEVICES: Final = 2
_MIN_WRONG_UNIT_FRACTION: Final = 0.1
"""Releases wait if at least this fraction of the devices, and `_MIN_WRONG_UNIT_DEVICES`, report a wrong unit."""
_MAX_NAMED_DEVICES: Final = 3
_GUIDE: Final = "docs/how-to/troubleshoot.md#a-device-finds-a-mistake-in-its-data"


@dataclass(kw_only=True, eq=False)
class MistakeObserver(Observer):
    """Counts the mistakes in the gateways' device lists. Quarantined devices do not count."""

    machine: CoordinatorMachine
    fleet: KnownFleet
    registry: ModelRegistry
    quarantine: QuarantineList

    def record(self, result: ClosedRound) -> Findings:
        """Do nothing, because a device with a mistake takes no part in rounds."""
        return Findings()

    def promotion_advice(self, version: int, purpose: str) -> str:
        """Return the sentence that tells how to promote a version, unless that may have learned a reported mistake."""
        if any(map(self._count, DATA_MISTAKES)):
            return "Correct the devices' data first"
        return f"{purpose}, run `{self.registry.promote_command(version)}`"

    @property
    def holds_releases(self) -> bool:
        """Whether automatic releases wait. A validation set would show the harm, so they do not if it decides."""
        listed = sum(len(device_list.devices) for device_list in self.fleet.lists.values())
        needed = max(_MIN_WRONG_UNIT_DEVICES, _MIN_WRONG_UNIT_FRACTION * listed)
        if self._count(DataProblem.WRONG_UNIT) < needed:
            return False
        versions = self.registry.versions
        monitor = self.machine.run.config.monitor
        if versions.evaluator is None or versions.latest is None:
            return True
        return monitor is not None and monitor not in versions.latest.metrics

    def warnings(self) -> Iterator[str]:
        """Name the devices that do not train, and say why releases wait."""
        for problem, description in DATA_MISTAKES.items():
            if not (count := self._count(problem)):
                continue
            names = ", ".join(islice(chain.from_iterable(self._reporting(problem)), _MAX_NAMED_DEVICES))
            if count > _MAX_NAMED_DEVICES:
                names += f" and {count - _MAX_NAMED_DEVICES:,} more"
            subject = "1 device does" if count == 1 else f"{count:,} devices do"
            yield (
                f"{subject} not train, because the data seems to have {description} ({problem}): {names}. "
                f"`fleetfed-device status` on such a device names the correction. See {_GUIDE}"
            )
        if self.holds_releases:
            rollback = self.registry.command(f"model rollback {self.registry.released_version}")
            yield (
                "releases wait, because several devices report a wrong unit or column order. Other devices may have "
                "the same mistake without the labels to notice it, and teach it to new versions. Correct the data. "
                f"If versions were trained on it, run `{rollback}` while no round is open"
            )

    def _count(self, problem: DataProblem) -> int:
        return sum(map(len, self._reporting(problem)))

    def _reporting(self, problem: DataProblem) -> Iterator[list[str]]:
        """Yield the devices with a problem for each gateway. A list is searched only after a change."""
        quarantined = frozenset(self.quarantine.devices)
        search = partial(_find_devices, problem=problem, quarantined=quarantined)
        for index in self.fleet.indexes.values():
            if index.problems[problem]:
                yield index.cached(problem, search, depends_on=quarantined)


def _find_devices(device_list: DeviceList, *, problem: DataProblem, quarantined: frozenset[str]) -> list[str]:
    return [device.id for device in device_list.devices if device.problem == problem and device.id not in quarantined]
