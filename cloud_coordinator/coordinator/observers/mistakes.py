"""Report the devices that have found a mistake in their data, and make releases wait for a widespread wrong unit.

Wrong labels stop at their device. A wrong unit usually comes with an update to many devices, and those without the
right classes cannot notice it. They keep training, and their held-out examples approve of the result.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.machine import events
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.quarantine_list import QuarantineList
from fleetfed.cloud_coordinator.coordinator.members.sites import SiteTable
from fleetfed.cloud_coordinator.coordinator.release import rules
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import DATA_MISTAKES, DataProblem
from fleetfed.shared.wire.devices import DeviceList
from fleetfed.shared.wire.messages import MemberState

_MAX_NAMED_DEVICES: Final = 3
_GUIDE: Final = "docs/how-to/troubleshoot.md#a-device-finds-a-mistake-in-its-data"


@dataclass(kw_only=True, eq=False)
class MistakeObserver(Observer):
    """Counts the mistakes in the gateways' device lists. Quarantined devices do not count."""

    context: Context
    machine: CoordinatorMachine
    fleet: KnownFleet
    registry: ModelRegistry
    quarantine: QuarantineList
    sites: SiteTable

    def record(self, result: ClosedRound) -> Findings:
        """Do nothing, because a device with a mistake takes no part in rounds."""
        return Findings()

    def promotion_advice(self, version: int, purpose: str) -> str:
        """Return the sentence that tells how to promote a version, unless that may have learned a reported mistake."""
        if self.registry.releases.wrong_unit or any(map(self._count, DATA_MISTAKES)):
            return "Correct the devices' data first"
        return f"{purpose}, run `{self.registry.promote_command(version)}`"

    def next_deadline(self) -> Milliseconds | None:
        """Return a time in the past if the stored wait is outdated."""
        return None if self._tracked() == self.registry.releases else 0

    def timer(self, now: Milliseconds) -> Sequence[events.Event]:
        """Store the wait, so that it outlasts its reporters' connections."""
        self.registry.change_releases(self._tracked())
        return ()

    async def prepare(self, result: ClosedRound) -> None:
        """Store the wait before the gate decides."""
        self.registry.change_releases(self._tracked())

    def _tracked(self) -> ReleaseLog:
        log = self.registry.releases
        if not (log.wrong_unit or self._count(DataProblem.WRONG_UNIT)):
            return log
        if self._is_validated:
            return rules.track_wrong_unit(log, {}, devices=0, is_resolved=lambda *_: True)
        reporting = {name: site for found in self._reporting(DataProblem.WRONG_UNIT) for name, site in found.items()}
        devices = sum(len(device_list.devices) for device_list in self.fleet.lists.values())
        return rules.track_wrong_unit(log, reporting, devices=devices, is_resolved=self._is_resolved)

    @property
    def _is_validated(self) -> bool:
        """Whether a validation set decides about releases. It would show the harm."""
        versions = self.registry.versions
        monitor = self.machine.run.config.monitor
        if versions.evaluator is None or versions.latest is None:
            return False
        return monitor is None or monitor in versions.latest.metrics

    def _is_resolved(self, device: str, site: str) -> bool:
        if device in self.quarantine.devices or self.context.verifier.is_device_revoked(device, 0):
            return True
        stored = frozenset(self.registry.releases.wrong_unit)
        search = partial(_find_corrected, reporters=stored)
        corrected = (index.cached("corrected", search, depends_on=stored) for index in self.fleet.indexes.values())
        return self.sites.is_removed(site) or any(device in found for found in corrected)

    def warnings(self) -> Iterator[str]:
        """Name the devices that do not train."""
        for problem, description in DATA_MISTAKES.items():
            if not (count := self._count(problem)):
                continue
            names = ", ".join(islice(chain.from_iterable(self._reporting(problem)), _MAX_NAMED_DEVICES))
            if count > _MAX_NAMED_DEVICES:
                names += f" and {count - _MAX_NAMED_DEVICES:,} more"
            start = self.registry.command("round start --allow-low-score")
            answer = f"If the labels are right, run `{start}`. " if problem is DataProblem.WRONG_LABELS else ""
            subject = "1 device does" if count == 1 else f"{count:,} devices do"
            yield (
                f"{subject} not train, because the data seems to have {description} ({problem}): {names}. "
                f"`fleetfed-device status` on such a device names the correction. {answer}See {_GUIDE}"
            )

    def _count(self, problem: DataProblem) -> int:
        return sum(map(len, self._reporting(problem)))

    def _reporting(self, problem: DataProblem) -> Iterator[dict[str, str]]:
        """Yield the site of each device with a problem, for each gateway. A list is searched only after a change."""
        quarantined = frozenset(self.quarantine.devices)
        search = partial(_find_devices, problem=problem, quarantined=quarantined)
        for index in self.fleet.indexes.values():
            if index.problems[problem]:
                yield index.cached(problem, search, depends_on=quarantined)


def _find_devices(device_list: DeviceList, *, problem: DataProblem, quarantined: frozenset[str]) -> dict[str, str]:
    found = (device for device in device_list.devices if device.problem == problem)
    return {device.id: device.site for device in found if device.id not in quarantined}


def _find_corrected(device_list: DeviceList, *, reporters: frozenset[str]) -> set[str]:
    """Return the reporters that have read their data again, and found nothing wrong. A lost device has no problem."""
    ready = (device for device in device_list.devices if device.state in (MemberState.READY, MemberState.SLEEPING))
    return {device.id for device in ready if device.id in reporters and not (device.problem or device.transfer)}
