"""Roll a release back, also on the members that are too old for the latest model's card.

One manifest names the latest model and the releases. A gateway relays none whose card it does not understand, and such
a device downloads no release. So the rollback reaches them only if training returns to the restored release too.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.control.models import ModelCommands
from fleetfed.cloud_coordinator.coordinator.control.releases import ReleaseCommands
from fleetfed.cloud_coordinator.coordinator.engine.executor import InstructionExecutor
from fleetfed.cloud_coordinator.coordinator.machine import events
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.sites import SiteTable
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import ReleaseList
from fleetfed.shared.errors import AbortCause, ConfigError, RemoteProtocolError, StorageError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.version import VERSION, version_of
from fleetfed.shared.wire import codec

_log = logging.getLogger(__name__)

_TOO_OLD_REASON: Final = "members that are too old for the latest model would have missed a release rollback"


@dataclass(kw_only=True)
class ReleaseRollback:
    """The commands ``release.rollback`` and ``release.promote``."""

    context: Context
    machine: CoordinatorMachine
    executor: InstructionExecutor
    fleet: KnownFleet
    sites: SiteTable
    registry: ModelRegistry
    releases: ReleaseCommands
    models: ModelCommands

    async def roll_back(self, command: commands.RollBackRelease) -> Callable[[], ReleaseList]:
        """Return the function that withdraws the latest release."""
        change_releases = await self.releases.roll_back(command)
        log = self.registry.releases
        if log.rollback_target is None or not self._would_be_missed(log.named[0].version):
            return change_releases
        return await self._with_model(log.rollback_target.version, change_releases)

    async def promote(self, command: commands.PromoteRelease) -> Callable[[], ReleaseList]:
        """Return the function that releases a version. An older version for all devices is a rollback too."""
        change_releases = await self.releases.promote(command)
        is_for_all = command.percent >= 100 and not command.labels and not command.site
        version, named = command.version or 0, self.registry.releases.named
        if is_for_all and named and 0 < version < named[0].version and self._would_be_missed(version):
            return await self._with_model(version, change_releases)
        return change_releases

    async def _with_model(self, version: int, change_releases: Callable[[], ReleaseList]) -> Callable[[], ReleaseList]:
        """Also restore the model. If that is impossible, the releases change all the same."""
        named = self.registry.releases.named
        await self.executor.background.idle()
        self.releases.check_unchanged(named, "Nothing was rolled back")
        self._stop_rounds()
        try:
            roll_back_model = await self.models.roll_back(commands.RollBackModel(version=version))
            note = (
                f"Training also returns to version {version} and is paused, because {_TOO_OLD_REASON}. "
                "Upgrade them before you publish that model again."
            )
        except (CommandError, ConfigError, RemoteProtocolError) as error:
            roll_back_model = None
            note = (
                "Members that are too old for the latest model miss this rollback until you upgrade them. Training is "
                f"paused, but cannot return to version {version}: {error}"
            )
        self.releases.check_unchanged(named, "Nothing was rolled back, and training is paused")

        def apply() -> ReleaseList:
            change_releases()
            if roll_back_model is not None:
                roll_back_model()
            _log.warning("%s", note)
            return replace(self.releases.rows(), note=note)

        return apply

    def _would_be_missed(self, version: int) -> bool:
        """Return whether a member may be able to use a version, but cannot follow the latest model."""
        latest, usable = self.registry.versions.latest, self.context.store.version(version)
        if latest is None or (usable is not None and usable.card_ref.digest == latest.card_ref.digest):
            return False
        gateways = (site.presence for site in self.sites.observe(self.context.clock()))
        devices = (device for device_list in self.fleet.lists.values() for device in device_list.devices)
        if any(member and member.too_old.startswith(ModelCard.__name__) for member in (*gateways, *devices)):
            return True
        if self.fleet.oldest_version() >= version_of(VERSION):
            return False
        # An older member that is switched off has reported nothing.
        try:
            known = set() if usable is None else codec.required_fields(self.registry.versions.card(usable))
            return not codec.required_fields(self.registry.versions.card(latest)) <= known
        except (ConfigError, RemoteProtocolError, StorageError):
            return True

    def _stop_rounds(self) -> None:
        with self.context.outbox.transaction():
            if self.machine.round is not None:
                self.executor.handle(events.AbortRequested(AbortCause.OPERATOR, _TOO_OLD_REASON))
            self.executor.handle(events.PauseRequested(_TOO_OLD_REASON))
