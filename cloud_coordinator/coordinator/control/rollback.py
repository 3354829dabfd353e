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
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseStage
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import ReleaseList
from fleetfed.shared.errors import AbortCause, ConfigError, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard

_log = logging.getLogger(__name__)

_TOO_OLD_REASON: Final = "members that are too old for the latest model would have missed a release rollback"


@dataclass(kw_only=True)
class ReleaseRollback:
    """The command ``release.rollback``."""

    context: Context
    machine: CoordinatorMachine
    executor: InstructionExecutor
    fleet: KnownFleet
    sites: SiteTable
    registry: ModelRegistry
    releases: ReleaseCommands
    models: ModelCommands

    async def prepare(self, command: commands.RollBackRelease) -> Callable[[], ReleaseList]:
        """Return the function that applies the rollback. A model that cannot be restored does not prevent it."""
        roll_back_release = self.releases.roll_back(command)
        if not self._would_be_missed():
            return roll_back_release
        await self._stop_rounds()
        rolled_back = self.registry.releases.roll_back(ReleaseStage.WITHDRAWN, "", self.context.clock())
        assert rolled_back is not None
        assert rolled_back.active is not None
        version = rolled_back.active.release.version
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
        # The releases may have changed during the waits.
        roll_back_release = self.releases.roll_back(command)

        def apply() -> ReleaseList:
            roll_back_release()
            if roll_back_model is not None:
                roll_back_model()
            _log.warning("%s", note)
            return replace(self.releases.rows(), note=note)

        return apply

    def _would_be_missed(self) -> bool:
        """Return whether a member may serve the release that is withdrawn, and cannot follow the latest model."""
        log = self.registry.releases
        withdrawn = log.last(ReleaseStage.CANARY) or log.active
        latest = self.registry.versions.latest
        if withdrawn is None or latest is None or withdrawn.release.card.digest == latest.card_ref.digest:
            return False
        gateways = (site.presence for site in self.sites.observe(self.context.clock()))
        devices = (device for device_list in self.fleet.lists.values() for device in device_list.devices)
        return any(member and member.too_old.startswith(ModelCard.__name__) for member in (*gateways, *devices))

    async def _stop_rounds(self) -> None:
        await self.executor.background.idle()
        with self.context.outbox.transaction():
            if self.machine.round is not None:
                self.executor.handle(events.AbortRequested(AbortCause.OPERATOR, _TOO_OLD_REASON))
            self.executor.handle(events.PauseRequested(_TOO_OLD_REASON))
