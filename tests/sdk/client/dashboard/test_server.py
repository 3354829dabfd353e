"""Who may ask the dashboard for what, over its real port and with a real fleet behind it."""

from __future__ import annotations

import asyncio
import http.client
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.request import url2pathname

import aiohttp
import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.local_fleet import running
from fleetfed_testing.waiting import PATIENCE, eventually
from fleetfed_testing.world_client import WorldClient

from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.server import ChangeTracker, Dashboard
from fleetfed.sdk.local import layout
from fleetfed.sdk.local.layout import COORDINATOR_ID
from fleetfed.shared.wire.messages import Command


class Browser:
    """Asks as a browser does, with the headers that it is told to send."""

    def __init__(self, address: str) -> None:
        self.place, self.token = address.removeprefix("http://").split("/#")

    async def ask(
        self, path: str, command: object = None, *, host: str = "", token: str | None = None
    ) -> tuple[int, str]:
        headers = {"Host": host or self.place, "X-Token": self.token if token is None else token}
        body = None if command is None else json.dumps(command)

        def send() -> tuple[int, str]:
            connection = http.client.HTTPConnection(self.place)
            connection.request("GET" if body is None else "POST", path, body, headers)
            answer = connection.getresponse()
            text = answer.read().decode()
            connection.close()
            return answer.status, text

        return await asyncio.to_thread(send)

    async def parts(self, after: int = 0) -> dict[str, Any]:
        status, text = await self.ask(f"/view?after={after}")
        assert status == 200
        found = json.loads(text)
        assert isinstance(found, dict)
        return found


@pytest.mark.slow
@pytest.mark.smoke
async def test_viewing_and_commanding_the_fleet_require_the_token(tmp_path: Path) -> None:
    # The coordinator answers all of this alone; starting devices and a gateway takes longer than the test.
    async with (
        running(tmp_path, devices=1, without=("g-north", "d-01")) as fleet,
        ControlClient(fleet.fleet.operator(layout.WATCHER_ID, fleet.port), timeout=PATIENCE) as client,
        Dashboard(client) as dashboard,
    ):
        browser = Browser(dashboard.address)
        await fleet.ask(Command.FLEET_QUARANTINE, id="d-01", reason="sensor is broken")
        await eventually(lambda: dashboard.feed.view.versions and dashboard.feed.view.quarantined)

        status, empty = await browser.ask("/", token="")
        assert status == 200
        assert "d-01" not in empty
        assert browser.token not in empty
        for path in ("/view", "/copy"):
            assert (await browser.ask(path, token="wrong"))[0] == 403
        assert (await browser.ask("/command", {"command": "round.start"}, token=""))[0] == 403

        # A stranger's name that is pointed to this machine; a tunnel has another port, and is none.
        assert (await browser.ask("/", host="evil.example"))[0] == 421
        assert (await browser.ask("/view", host="evil.example:8765"))[0] == 421
        assert (await browser.ask("/view", host="localhost:9999"))[0] == 200

        status, copy = await browser.ask("/copy")
        assert "d-01" in copy
        assert browser.token not in copy

        for rejected in ({"command": "keys.revoke"}, {"command": "fleet.quarantine", "arguments": {"id": "d-01"}}):
            assert (await browser.ask("/command", rejected))[0] == 403
        broken: Any
        for broken in ({"command": "dance"}, {}, [], {"command": "round.start", "arguments": 3}):
            assert (await browser.ask("/command", broken))[0] == 400
        assert (await browser.ask("/command", {"command": "round.start", "arguments": {"x": "y" * 20_000}}))[0] == 413
        status, said = await browser.ask("/command", {"command": "round.resume"})
        assert status == 409
        assert "rounds are not paused" in json.loads(said)["error"]
        assert not fleet.statuses[-1].rounds

        status, _ = await browser.ask("/command", {"command": "round.start", "arguments": {"rounds": 1}})
        assert status == 200
        await eventually(lambda: dashboard.feed.view.settings.get("rounds") == 1)

        async with Dashboard(client, read_only=True) as other:
            reader = Browser(other.address)
            assert (await reader.parts())["parts"]["read_only"] is True
            assert (await reader.ask("/command", {"command": "round.start"}))[0] == 403

        # The answer comes at once, and not after the client's timeout.
        await fleet.fleet.supervisor.stop([COORDINATOR_ID])
        await eventually(lambda: client.is_away)
        status, said = await browser.ask("/command", {"command": "round.start"})
        assert status == 409
        assert "nothing was sent" in json.loads(said)["error"]


def test_poll_returns_only_parts_changed_since_the_last_poll() -> None:
    changes = ChangeTracker()
    first = json.loads(changes.since(0, {"a": 1, "b": [2]}))
    assert first["parts"] == {"a": 1, "b": [2]}
    second = json.loads(changes.since(first["number"], {"a": 1, "b": [3]}))
    assert second["parts"] == {"b": [3]}
    assert json.loads(changes.since(second["number"], {"a": 1, "b": [3]}))["parts"] == {}
    # Another tab has seen nothing yet.
    assert json.loads(changes.since(0, {"a": 1, "b": [3]}))["parts"] == {"a": 1, "b": [3]}


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[WorldClient]:
    world = World(tmp_path, autostart=False)
    yield WorldClient(world)
    await world.close()


async def test_data_needs_the_token_and_a_local_host_name(client: WorldClient) -> None:
    async with Dashboard(client) as dashboard:
        browser = Browser(dashboard.address)
        status, empty = await browser.ask("/", token="")
        assert status == 200
        assert browser.token not in empty
        for path in ("/view", "/copy"):
            assert (await browser.ask(path, token="wrong"))[0] == 403
            assert (await browser.ask(path, host="evil.example:8765"))[0] == 421
            assert (await browser.ask(path, host="localhost:9999"))[0] == 200
        assert (await browser.ask("/view", token="\xff"))[0] == 403
        assert (await browser.ask("/other"))[0] == 404


async def test_only_an_allowed_command_reaches_the_coordinator(client: WorldClient) -> None:
    start = {"command": "round.start", "arguments": {"rounds": 7}}
    before = await client.request(Command.ROUND_STATUS)
    async with Dashboard(client) as dashboard, Dashboard(client, read_only=True) as read_only:
        browser = Browser(dashboard.address)
        for command, expected in (
            ({"command": "fleet.quarantine", "arguments": {"id": "d-01"}}, 403),
            ({"command": "dance"}, 400),
            (start | {"padding": "x" * 20_000}, 413),
            ({"command": "round.resume"}, 409),
        ):
            assert (await browser.ask("/command", command))[0] == expected
        assert (await Browser(read_only.address).ask("/command", start))[0] == 403
        client.away = True
        assert "nothing was sent" in (await browser.ask("/command", start))[1]
        assert await client.request(Command.ROUND_STATUS) == before
        client.away = False
        assert (await browser.ask("/command", start))[0] == 200
        assert (await client.request(Command.ROUND_STATUS))["settings"]["rounds"] == 7


async def test_the_file_that_opens_the_browser_is_private_and_temporary(
    client: WorldClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[str] = []
    monkeypatch.setattr("webbrowser.open", opened.append)
    async with Dashboard(client) as dashboard:
        await dashboard.open_in_browser()
        (address,) = opened
        file = Path(url2pathname(address.removeprefix("file://")))
        assert dashboard.token not in address
        assert dashboard.address in await asyncio.to_thread(file.read_text)
        assert file.parent.stat().st_mode & 0o077 == 0
    assert not file.parent.exists()


@pytest.mark.long_cases
@pytest.mark.parametrize(("path", "status"), [("/", 200), ("/view", 403)])
async def test_a_response_forbids_framing_and_caching_despite_large_cookies(
    client: WorldClient, path: str, status: int
) -> None:
    async with Dashboard(client) as dashboard:
        url = f"http://{Browser(dashboard.address).place}{path}"
        async with aiohttp.request("GET", url, headers={"Cookie": "a=" + "x" * 30_000}) as response:
            assert response.status == status
            assert (response.headers["X-Frame-Options"], response.headers["Cache-Control"]) == ("DENY", "no-store")
