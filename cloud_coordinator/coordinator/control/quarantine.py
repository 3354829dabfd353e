"""Execute the commands that quarantine, unquarantine and withdraw devices."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from fleetfed.cloud_coordinator.coordinator.control.rounds import check_no_round
from fleetfed.cloud_coordinator.coordinator.engine.membership import Membership
from fleetfed.cloud_coordinator.coordinator.engine.status import StatusPublisher
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.quarantine import QuarantinedDevice
from fleetfed.cloud_coordinator.coordinator.members.quarantine_list import QuarantineList
from fleetfed.cloud_coordinator.coordinator.members.withdrawal import withdraw, withdrawal_reason
from fleetfed.cloud_coordinator.coordinator.shared_state import RunningTask
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.control.commands import QuarantineDevice, UnquarantineDevice, WithdrawDevice
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import QuarantineChange, Quarantined, Withdrawals
from fleetfed.shared.errors import LocalProtocolError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.tasks import DEFAULT_TASK_NAME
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
    tasks: Sequence[RunningTask]

    def add(self, command: QuarantineDevice, operator: str) -> Callable[[], Quarantined]:
        """Quarantine a device from the next plan on, even one that has not connected yet."""
        device = command.id
        reason = command.reason
        if device in self.quarantine.devices:
            raise CommandError("already_quarantined", f"{device} is already quarantined")
        self._check_new(device)

        def apply() -> Quarantined:
            self.quarantine.change(self.quarantine.current.add(device, self._entry(reason, operator)))
            self.membership.update()
            _, listed = self.fleet.device(device) or ("", None)
            short_sites = tuple(
                site for site in self.status.short_sites() if listed is not None and site.site == listed.site
            )
            is_known = listed is not None or self.store.device(device) is not None
            return Quarantined(device=device, quarantined=True, reason=reason, known=is_known, below_cohort=short_sites)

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

    def withdraw(self, command: WithdrawDevice, operator: str) -> Callable[[], Withdrawals]:
        """Delete a device's records in all tasks, and quarantine it, because the coordinator cannot revoke it."""
        device = command.id
        entry = self.quarantine.devices.get(command.id)
        if entry is None:
            self._check_new(device)
        was_withdrawn = self.is_withdrawn(device)
        # Allow a second withdrawal if records remain: a task that was removed during the first may have been re-added.
        if entry and was_withdrawn and not any(task.store.device(device) for task in self.tasks):
            raise CommandError("already_withdrawn", f"{device} is already {entry.reason}")
        for task in self.tasks:
            check_no_round(
                task.machine, "fleet withdraw", (task.name or DEFAULT_TASK_NAME) if len(self.tasks) > 1 else ""
            )

        def apply() -> Withdrawals:
            others = {
                task.name or DEFAULT_TASK_NAME: withdraw(task.store, device)
                for task in self.tasks
                if task.store is not self.store
            }
            result = Withdrawals(**vars(withdraw(self.store, device)), other_tasks=others)
            for task in self.tasks:
                task.fleet.owners.pop(device, None)
            entry = replace(self._entry(withdrawal_reason(result), operator), withdrawn=True)
            if not was_withdrawn:
                self.quarantine.change(self.quarantine.current.remove(device).add(device, entry))
            self.membership.update()
            return result

        return apply

    def is_withdrawn(self, device: str) -> bool:
        """Return whether a device is quarantined because it was withdrawn."""
        entry = self.quarantine.devices.get(device)
        return entry is not None and entry.withdrawn

    def _entry(self, reason: str, operator: str) -> QuarantinedDevice:
        return QuarantinedDevice(reason=reason, since=self.clock(), round=self.machine.last_round, by=operator)

    def _check_new(self, device: str) -> None:
        """Reject a device that cannot be added to the quarantine list."""
        try:
            check_id(device)
        except LocalProtocolError as error:
            raise CommandError("invalid", str(error)) from error
        if len(self.quarantine.devices) >= limits.MAX_QUARANTINED_DEVICES:
            raise CommandError(
                "quarantine_full",
                f"the quarantine list is full ({len(self.quarantine.devices)} devices). Revoke some of these devices, "
                "then remove them from quarantine.",
            )
