"""Execute the commands that quarantine and unquarantine devices."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.presence_events import Membership
from fleetfed.cloud_coordinator.coordinator.quarantine import QuarantinedDevice
from fleetfed.cloud_coordinator.coordinator.quarantine_list import QuarantineList
from fleetfed.cloud_coordinator.coordinator.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.status import StatusPublisher
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.control.commands import QuarantineDevice, UnquarantineDevice
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import QuarantineChange, Quarantined
from fleetfed.shared.errors import LocalProtocolError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.topics import check_id


@dataclass(kw_only=True)
class QuarantineCommands:
    """The commands that change the quarantine. Each method returns the function that applies the change."""

    machine: CoordinatorMachine
    fleet: KnownFleet
    store: CoordinatorStore
    quarantine: QuarantineList
    clock: Callable[[], int]
    membership: Membership
    status: StatusPublisher

    def add(self, command: QuarantineDevice, operator: str) -> Callable[[], Quarantined]:
        """Quarantine a device from the next plan on, even one that has not connected yet."""
        device, reason, quarantined = command.id, command.reason, self.quarantine.devices
        try:
            check_id(device)
        except LocalProtocolError as error:
            raise CommandError("invalid", str(error)) from error
        if device in quarantined:
            raise CommandError("already_quarantined", f"{device} is already quarantined")
        if len(quarantined) >= limits.MAX_QUARANTINED:
            raise CommandError(
                "quarantine_full",
                f"the quarantine list is full ({len(quarantined)} devices). Revoke some of these devices, then remove "
                "them from quarantine.",
            )

        def apply() -> Quarantined:
            entry = QuarantinedDevice(reason=reason, since=self.clock(), round=self.machine.last_round, by=operator)
            self.quarantine.change(self.quarantine.current.add(device, entry))
            self.membership.update()
            _, listed = self.fleet.device(device) or ("", None)
            short = tuple(site for site in self.status.short_sites() if listed is not None and site.site == listed.site)
            known = listed is not None or self.store.device(device) is not None
            return Quarantined(device=device, quarantined=True, reason=reason, known=known, below_cohort=short)

        return apply

    def remove(self, command: UnquarantineDevice) -> Callable[[], QuarantineChange]:
        """Let a device take part again from the next plan on."""
        device = command.id
        if device not in self.quarantine.devices:
            raise CommandError(
                "not_quarantined",
                f"{device} is not quarantined. `fleetfed fleet quarantine` lists the quarantined devices.",
            )

        def apply() -> QuarantineChange:
            self.quarantine.change(self.quarantine.current.remove(device))
            self.membership.update()
            return QuarantineChange(device=device, quarantined=False)

        return apply
