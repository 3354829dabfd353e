"""An operator's client that talks to a `World` without a broker."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from typing import Any

from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.shared.control.errors import RejectedError
from fleetfed.shared.control.tables import Table
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.messages import Command, Status
from fleetfed.shared.wire.topics import Broadcast
from fleetfed_testing.coordinator_harness import World


class WorldClient(ControlClient):
    """Sends signed commands to the real coordinator of a world.

    Attributes:
        away: The value of `is_away`.
    """

    def __init__(self, world: World) -> None:
        self.id, self.topics, self.away = "op", world.topics, False
        self.identity = world.fleet.identity("op", Role.OPERATOR, "_")
        self._world, self._turn = world, asyncio.Lock()
        self._coordinator = None
        self.config = OperatorConfig(identity=world.config.state, broker=world.config.broker)

    @property
    def is_away(self) -> bool:
        return self.away

    async def request(
        self, command: Command, arguments: Mapping[str, Any] | None = None, *, timeout: float | None = None
    ) -> Table:
        # A world returns the latest response, so requests must not overlap.
        async with self._turn:
            response = await self._world.ask(command, **(arguments or {}))
        if response.error:
            raise RejectedError(response.error, response.detail)
        return response.result

    async def watch(self) -> AsyncIterator[Status]:
        """Yield the current status only."""
        world = self._world
        world.coordinator.status.publish()
        yield world.opened(Status, world.sent.retained[self.topics.broadcast(Broadcast.STATUS)])[0]
