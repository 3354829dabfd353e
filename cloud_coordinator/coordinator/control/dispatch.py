"""Route each command to the object that executes it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from fleetfed.cloud_coordinator.coordinator.control.audit import audit_part
from fleetfed.cloud_coordinator.coordinator.control.costs import CostCommands
from fleetfed.cloud_coordinator.coordinator.control.fleet import FleetCommands
from fleetfed.cloud_coordinator.coordinator.control.json_logins import JsonLogins
from fleetfed.cloud_coordinator.coordinator.control.keys import KeyCommands
from fleetfed.cloud_coordinator.coordinator.control.models import ModelCommands
from fleetfed.cloud_coordinator.coordinator.control.quarantine import QuarantineCommands
from fleetfed.cloud_coordinator.coordinator.control.releases import ReleaseCommands
from fleetfed.cloud_coordinator.coordinator.control.rollback import ReleaseRollback
from fleetfed.cloud_coordinator.coordinator.control.rounds import RoundCommands
from fleetfed.cloud_coordinator.coordinator.control.status import StatusReporter
from fleetfed.cloud_coordinator.coordinator.control.tasks import TaskCommands
from fleetfed.shared.audit.log import AuditLog
from fleetfed.shared.control import commands
from fleetfed.shared.control.tables import Reply


@dataclass(kw_only=True)
class Dispatcher:
    """Executes decoded commands. Both methods raise `CommandError` or `ConfigError` to reject a command."""

    status: StatusReporter
    rounds: RoundCommands
    costs: CostCommands
    models: ModelCommands
    releases: ReleaseCommands
    rollback: ReleaseRollback
    fleet: FleetCommands
    quarantine: QuarantineCommands
    keys: KeyCommands
    tasks: TaskCommands
    logins: JsonLogins
    audit: AuditLog

    async def answer(self, command: commands.Operation[Any], operator: str) -> Reply:
        """Execute a command that needs no transaction."""
        match command:
            case commands.GetStatus():
                return self.status.full()
            case commands.CheckSettings():
                return await self.rounds.check(command)
            case commands.ListRounds():
                return self.rounds.page(command)
            case commands.ListContributors():
                return self.rounds.contributors(command)
            case commands.GetStatistics():
                return self.rounds.statistics(command)
            case commands.ListCosts():
                return self.costs.page(command)
            case commands.ListVersions():
                return self.models.page(command)
            case commands.ShowVersion():
                return self.models.show(command)
            case commands.ShowMetrics():
                return self.models.metrics(command)
            case commands.DownloadPart():
                return await self.models.download(command)
            case commands.UploadPart():
                return self.models.upload(command, operator)
            case commands.ListTasks():
                return self.tasks.rows()
            case commands.ListReleases():
                return self.releases.rows()
            case commands.ListGateways():
                return self.fleet.gateways(command)
            case commands.ListDevices():
                return await self.fleet.devices(command)
            case commands.ListReportedIds():
                return await self.fleet.reported_ids(command)
            case commands.ShowMember():
                return self.fleet.member(command)
            case commands.ListAudit():
                return audit_part(self.audit, command)
        raise AssertionError(f"{command.command} has no handler")

    async def prepare(self, command: commands.Operation[Any], operator: str) -> Callable[[], Reply]:
        """Do the part of a change that is slow or may fail; return the function to call in the transaction."""
        match command:
            case commands.StartRounds():
                return await self.rounds.start(command)
            case commands.Evaluate():
                return await self.rounds.evaluate(command)
            case commands.QueryStatistics():
                return await self.rounds.query(command)
            case commands.PauseRounds():
                return self.rounds.pause()
            case commands.ResumeRounds():
                return await self.rounds.resume()
            case commands.AbortRound():
                return self.rounds.abort(command)
            case commands.PublishModel():
                return await self.models.publish(command, operator)
            case commands.RollBackModel():
                return await self.models.roll_back(command)
            case commands.PromoteRelease():
                return await self.rollback.promote(command)
            case commands.RollBackRelease():
                return await self.rollback.roll_back(command)
            case commands.HoldReleases():
                return self.releases.hold(command)
            case commands.QuarantineDevice():
                return self.quarantine.add(command, operator)
            case commands.UnquarantineDevice():
                return self.quarantine.remove(command)
            case commands.WithdrawDevice():
                return self.quarantine.withdraw(command, operator)
            case commands.AllowJson():
                return self.logins.allow(command)
            case commands.DenyJson():
                return self.logins.deny(command)
            case commands.AddTask():
                return await self.tasks.add(command, operator)
            case commands.RemoveTask():
                return self.tasks.remove(command)
            case commands.PublishRevocations():
                return self.keys.revoke(command)
            case commands.PublishSites():
                return self.keys.place_sites(command)
            case commands.PublishTrust():
                return self.keys.publish(command)
        raise AssertionError(f"{command.command} has no handler")
