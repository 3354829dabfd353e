"""The feed on a real fleet, whose devices train when the test lets them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.local_fleet import LocalFleet, running
from fleetfed_testing.waiting import PATIENCE

from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.feed import Feed
from fleetfed.sdk.client.dashboard.view import View
from fleetfed.sdk.local import layout
from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID
from fleetfed.shared.control.errors import UNKNOWN_COMMAND_LABEL, RejectedError
from fleetfed.shared.wire.messages import Command


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[LocalFleet]:
    async with running(tmp_path, devices=2, cohort=2) as fleet:
        yield fleet


@contextlib.asynccontextmanager
async def following(
    fleet: LocalFleet, client_type: type[ControlClient] = ControlClient
) -> AsyncIterator[Callable[[Callable[[View], object]], Awaitable[View]]]:
    """A feed of the fleet; gives a function that waits for a view."""
    async with client_type(fleet.fleet.operator(layout.WATCHER_ID, fleet.port)) as client:
        feed = Feed(client)
        following = asyncio.create_task(feed.run())

        async def until(condition: Callable[[View], object]) -> View:
            async with asyncio.timeout(PATIENCE):
                async for view in feed.views():
                    if condition(view):
                        return view
            raise AssertionError

        yield until
        following.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await following


@pytest.mark.slow
@pytest.mark.smoke
async def test_view_updates_with_rounds_versions_and_quarantines(fleet: LocalFleet) -> None:
    async with following(fleet) as until:
        view = await until(lambda view: view.status and view.versions and len(view.devices) == 2)
        assert [site.site for site in view.sites] == ["north"]
        assert (view.parameters, view.rounds, view.problem) == (65, (), "")

        fleet.hold("d-02")
        await fleet.begin(2)
        view = await until(lambda view: view.status and view.status.accepted == 1 and view.settings["rounds"] == 2)
        assert view.status is not None
        assert view.status.state == "collecting"

        fleet.release("d-02")
        view = await until(lambda view: len(view.versions) == 3)
        assert [row.version for row in view.rounds] == [2, 3]

        await fleet.ask(Command.FLEET_QUARANTINE, id="d-01", reason="sensor is broken")
        view = await until(lambda view: view.quarantined)
        assert (view.sites[0].ready, view.sites[0].quarantined) == (1, 1)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("gone", "advice"),
    [(COORDINATOR_ID, "Start it with `fleetfed coordinator run`"), (BROKER_ID, "is the broker running there?")],
)
async def test_view_is_marked_stale_during_an_outage(tmp_path: Path, gone: str, advice: str) -> None:
    async with running(tmp_path, devices=1, without=("g-north", "d-01")) as fleet, following(fleet) as until:
        await until(lambda view: view.versions)
        await fleet.fleet.supervisor.stop([gone])
        view = await until(lambda view: view.problem)
        assert advice in view.problem
        assert view.versions
        await fleet.start_again(gone)
        await until(lambda view: not view.problem)


class OlderCoordinator(ControlClient):
    """A client whose coordinator does not know some commands yet."""

    async def request(self, command: Command, *arguments: Any, **options: Any) -> dict[str, Any]:
        if command in (Command.FLEET_DEVICES, Command.ROUND_LIST):
            raise RejectedError(UNKNOWN_COMMAND_LABEL, f"{command} is not known here")
        return await super().request(command, *arguments, **options)


@pytest.mark.slow
@pytest.mark.smoke
async def test_view_of_an_older_coordinator_omits_unsupported_data(fleet: LocalFleet) -> None:
    async with following(fleet, OlderCoordinator) as until:
        view = await until(lambda view: view.versions and view.devices_total == 2)
    assert (view.devices, view.problem) == ((), "")
    assert [row.version for row in view.versions] == [1]
