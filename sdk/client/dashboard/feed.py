"""Keep the dashboard's `View` current: each published status triggers requests for the remaining data."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Sequence
from dataclasses import replace
from typing import Final, TypeVar

from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.view import NO_RELEASES, Site, View
from fleetfed.sdk.client.pages import ask_devices, ask_gateways, ask_rounds, ask_versions
from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import UNKNOWN_COMMAND, NoAnswerError, RejectedError
from fleetfed.shared.control.replies import DeviceRow, GatewayPage, GatewayRow, RoundRow, history_of
from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import MemberState, Status
from fleetfed.shared.wire.tasks import DEFAULT

T = TypeVar("T")

_DEVICES: Final = 400
"""Devices that are asked for by name; of a larger fleet these are the ones in trouble."""
_VERSIONS: Final = 200
_ROUNDS: Final = 200
_PAUSE: Final = 1.0
"""Seconds between two looks at the fleet, however fast statuses come."""
_PACE: Final = 5_000
"""Devices per second that the coordinator has to look through at most."""
_QUIET: Final = 2.0
"""Seconds after which the fleet is looked at although the coordinator published nothing."""
_AWAY: Final = 1.0
"""Seconds to wait for a coordinator or a broker that is known to have gone."""


class Feed:
    """Follows a fleet's status and updates the view.

    Args:
        client: stays connected while `run` runs. A coordinator that is silent for its timeout counts as offline.

    Attributes:
        view: the current view. Any thread may read it.
    """

    def __init__(self, client: ControlClient) -> None:
        self.view = View(fleet=client.topics.fleet, operator=client.id, task=client.identity.task or DEFAULT)
        self.client = client
        self._measured = 0
        self._published: Status | None = None
        self._changed = asyncio.Event()
        self._wanted = asyncio.Event()

    async def run(self) -> None:
        """Follow the fleet until cancelled."""
        statuses = asyncio.create_task(self._follow_statuses(), name="dashboard-statuses")
        try:
            await self._look_again_and_again()
        finally:
            statuses.cancel()

    async def look(self) -> View:
        """Request the state of the fleet once.

        Raises:
            NoAnswerError: nobody answered.
        """
        self._show(await self._ask())
        return self.view

    async def views(self) -> AsyncIterator[View]:
        """Yield the current view and each later one, indefinitely. A slow reader skips some."""
        while True:
            changed = self._changed
            yield self.view
            await changed.wait()

    def refresh(self) -> None:
        """Request the state of the fleet soon, as after a command that changed it."""
        self._wanted.set()

    async def _follow_statuses(self) -> None:
        async for status in self.client.watch():
            self._take(status)
            self.refresh()

    def _take(self, status: Status) -> None:
        # A row from a reply has more details than the published one.
        rounds = self._merged((*history_of(status), *self.view.rounds), latest=status.round)
        self._published = replace(status, history=())
        # Once there are sites, the status changes only together with them.
        shown = self.view.status if self.view.sites else self._published
        self._show(replace(self.view, status=shown, rounds=rounds))

    async def _look_again_and_again(self) -> None:
        next_look = 0.0
        while True:
            self._wanted.clear()
            try:
                if time.monotonic() >= next_look:
                    await self.look()
                    next_look = time.monotonic() + self.view.devices_total / _PACE
                else:
                    fleet = await self._ask_snapshot()
                    self._show(_with_snapshot(self.view, fleet))
            except (NoAnswerError, RejectedError) as error:
                self._show(replace(self.view, problem=str(error)))
            await asyncio.sleep(_PAUSE)
            with contextlib.suppress(TimeoutError):
                # Not `wait_for`, which in Python 3.11 loses a cancellation that comes together with the event.
                async with asyncio.timeout(_QUIET):
                    await self._wanted.wait()

    async def _ask(self) -> View:
        """Request everything that the published status does not contain."""
        client = self.client
        status = await client.ask(commands.GetStatus(), timeout=_AWAY if client.is_away else None)
        listed = await _if_known(ask_devices(client, commands.ListDevices(limit=_DEVICES)))
        devices, matched = (listed.devices, listed.matched) if listed else ((), 0)
        releases = await _if_known(client.ask(commands.ListReleases()))
        versions = self.view.versions
        parameters = self.view.parameters
        last = status.history[-1].round if status.history else 0
        # An evaluation round adds a score without making a version.
        if last != self._measured or status.version != (versions[0].version if versions else 0):
            versions = tuple(await ask_versions(client, limit=_VERSIONS))
            parameters = (await client.ask(commands.ShowVersion())).parameters
            rounds = await _if_known(ask_rounds(client, limit=_ROUNDS)) or ()
            self._show(replace(self.view, rounds=self._merged(rounds, latest=status.round)))
        metrics = self.view.metrics
        if last != self._measured:
            metrics = await _if_known(client.ask(commands.ShowMetrics())) or metrics
            self._measured = last
        if self.view.status is None:
            self._take(await anext(client.watch()))
        has_tasks = client.coordinator is not None and client.coordinator.tasks
        tasks = (await client.ask(commands.ListTasks())).tasks if has_tasks else ()
        fleet = await self._ask_snapshot()
        view = replace(
            self.view,
            problem="",
            tasks=tasks,
            settings=status.settings,
            privacy=status.privacy,
            warnings=(*status.warnings, *status.trust.warnings, *status.policy_gaps),
            software=listed.counts.software if listed else {},
            devices=devices,
            devices_total=max(fleet.devices, matched),
            versions=versions,
            parameters=parameters,
            metrics=metrics,
            releases=releases or NO_RELEASES,
        )
        return _with_snapshot(view, fleet)

    async def _ask_snapshot(self) -> GatewayPage:
        """Request the status and the gateways in one reply, which costs no work per device."""
        try:
            return await ask_gateways(self.client, with_status=True)
        except RejectedError as error:
            # An older coordinator does not know the argument.
            if error.label != "invalid":
                raise
        return replace(await ask_gateways(self.client), status=self._published)

    def _merged(self, rows: Sequence[RoundRow], *, latest: int) -> tuple[RoundRow, ...]:
        """Merge these rounds into the known ones. Drop any above the latest, which a restore would leave behind."""
        rounds = {row.round: row for row in (*self.view.rounds, *rows) if row.round <= latest}
        return tuple(rounds[number] for number in sorted(rounds)[-_ROUNDS:])

    def _show(self, view: View) -> None:
        """Replace the view, and wake those that wait for a new one."""
        if view != self.view:
            self.view = view
            changed = self._changed
            self._changed = asyncio.Event()
            changed.set()


def _with_snapshot(view: View, fleet: GatewayPage) -> View:
    """Return a view whose status and sites count the same answers."""
    status = fleet.status
    is_collecting = status is not None and status.state == State.COLLECTING
    sites = []
    for site in _sites(fleet.gateways, view.devices):
        # A gateway's count can be that of a round which has ended.
        is_current = is_collecting and status is not None and site.round == status.round
        sites.append(site if is_current else replace(site, answered=0, expected=0))
    if status is not None and is_collecting:
        # The coordinator's numbers are the highest of the round, and not the latest.
        accepted = sum(site.answered or 0 for site in sites)
        expected = sum(site.expected or 0 for site in sites)
        status = replace(status, accepted=accepted, expected=expected)
    return replace(view, status=status, sites=tuple(sites), quarantined=fleet.quarantined)


def _sites(gateways: Sequence[GatewayRow], devices: Sequence[DeviceRow]) -> tuple[Site, ...]:
    counts = Counter(
        each.gateway for each in devices if each.state is MemberState.READY and "quarantined" in each.notes
    )
    sites = (Site(**vars(row), quarantined=counts[row.id]) for row in gateways)
    return tuple(replace(site, ready=site.ready and max(0, site.ready - site.quarantined)) for site in sites)


async def _if_known(question: Awaitable[T]) -> T | None:
    """Return the reply, or None if the coordinator is older than the command."""
    try:
        return await question
    except RejectedError as error:
        if error.label != UNKNOWN_COMMAND:
            raise
        return None
