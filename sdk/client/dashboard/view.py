"""A snapshot of the fleet's state, as shown by the dashboard and its saved copy."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from fleetfed.shared.control.awaited import Naming
from fleetfed.shared.control.replies import (
    DeviceRow,
    Empty,
    GatewayRow,
    MetricReport,
    PrivacyStatement,
    QuarantineRow,
    ReleaseList,
    RoundRow,
    TaskRow,
    VersionRow,
)
from fleetfed.shared.control.tables import Table
from fleetfed.shared.wire.messages import Status
from fleetfed.shared.wire.tasks import DEFAULT_TASK_NAME

NO_RELEASES: Final = ReleaseList(releases=(), held=False)


@dataclass(frozen=True, kw_only=True)
class Site(GatewayRow):
    """A site's row, in which connected devices that are quarantined count in ``quarantined``, not in ``ready``."""

    quarantined: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """A snapshot of a fleet.

    Attributes:
        fleet: its name.
        operator: the operator whose identity makes the requests.
        task: the task that is shown.
        tasks: all tasks; empty if the fleet has only the default task.
        problem: why the other fields are stale, and what to do. It is empty while the coordinator answers.
        status: the status from the same moment as ``sites``, without the history. It is None until the first arrives.
        rounds: the most recent finished rounds, oldest first (`fleetfed round status`).
        settings: the settings of the current rounds.
        privacy: the privacy guarantee of these rounds, and the budget spent.
        warnings: the coordinator's warnings about its configuration and the trust metadata.
        sites: the sites, each after its parent (`fleetfed fleet list`). Quarantined devices are counted separately.
        devices: the devices, those with problems first. Complete for a small fleet (`fleetfed fleet devices`).
        devices_total: the total number of devices.
        quarantined: devices that later plans leave out.
        versions: the model versions, latest first (`fleetfed model list`).
        parameters: the number of parameters of the latest version.
        metrics: the last round's metrics per class, and those of the first sites (`fleetfed model metrics`).
        releases: the releases, latest first, and whether they are automatic (`fleetfed release list`).
        software: the number of devices by the software that they last reported.
        names: the `display_names` of the devices in this view, by ID. Only an operator's live page has any.
    """

    fleet: str
    operator: str
    task: str = DEFAULT_TASK_NAME
    tasks: tuple[TaskRow, ...] = ()
    problem: str = ""
    status: Status | None = None
    rounds: tuple[RoundRow, ...] = ()
    settings: Table = field(default_factory=dict)
    privacy: PrivacyStatement | Empty = field(default_factory=Empty)
    warnings: tuple[str, ...] = ()
    sites: tuple[Site, ...] = ()
    devices: tuple[DeviceRow, ...] = ()
    devices_total: int = 0
    quarantined: tuple[QuarantineRow, ...] = ()
    versions: tuple[VersionRow, ...] = ()
    parameters: int = 0
    metrics: MetricReport = field(default_factory=MetricReport)
    releases: ReleaseList = NO_RELEASES
    software: dict[str, int] = field(default_factory=dict)
    names: dict[str, str] = field(default_factory=dict)

    @property
    def naming(self) -> Naming:
        """The display names of the members in this view."""
        sites = {site.site for site in self.sites} | {device.site for device in self.devices}
        return Naming(names=self.names, sites=frozenset(sites))

    def name_of(self, device: str) -> str:
        """Return the display name of the device with this ID."""
        return self.names.get(device, device)
